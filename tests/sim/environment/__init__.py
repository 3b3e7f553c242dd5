"""What the operating system gives to a process, simulated: its disk, its network and its time."""
