"""Compare further interfaces with their plainest equivalents: `make interface-cost`."""
