"""The tests of the built package, and of the pytest fixtures that it offers.

Begin with `test_package.py`, which checks the wheel that `wheels.py` builds. `test_without_addons.py` runs the
README without the add-ons, and `test_fixtures.py` runs an application's tests with our fixtures.
"""
