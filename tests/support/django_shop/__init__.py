"""A Django project with a payment saga, whose tests set up nothing for Syncpoint."""
