"""Key-value stores that hold a decision log shared by many machines, and their interface."""
