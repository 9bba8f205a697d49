"""Key-value stores that hold a decision log shared by many machines, and their interface.

The *horizon*, which the log keeps in one key, is defined in `coordinator.log`.
"""
