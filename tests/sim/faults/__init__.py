"""What goes wrong in a simulated cluster, and what its admins do. Begin with `schedule.py`."""
