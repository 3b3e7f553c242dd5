"""The tests of the image, and of the files for Docker Compose and Kubernetes.

Begin with `test_procedures.py`, which follows the manual in the cluster of `kubernetes/`. `engine.py` stands in
for a container engine.
"""
