"""Models that run one protocol or planner without Raft, and so reach far more states than a whole cluster."""
