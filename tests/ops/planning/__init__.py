"""The tests of the planner, which places replicas on nodes. Begin with `test_node_planner.py`.

node_scenes.py       a cluster of nodes at one instant, for single decisions of the node planner
node_models.py       helpers for the model of a cluster of nodes, in which every step succeeds at once
node_leader.py       the controllers' leader of such a scene, with the real service
"""
