"""A Kubernetes cluster on one machine, without a container engine. `make containers` tests the manifests in it.

Real: the image (`image.py`), kubectl, etcd, the API server, the controller manager and the scheduler
(`control_plane.py`). Stand-ins: the kubelet (`kubelet.py`, `kubelet_server.py`), the container runtime
(`runtime.py`), the storage driver (`volumes.py`) and DNS (`dns.py`). They follow the API server's objects.

`sandbox.py` runs all of these in namespaces of their own, and `cluster.py` starts it and opens shells in it.
Begin with `cluster.py`.
"""
