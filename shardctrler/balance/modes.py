"""The balancer's modes. Every command on a local cluster needs them, and nothing else of the balancer."""

OFF, DRY_RUN, ON = MODES = ("off", "dry-run", "on")
