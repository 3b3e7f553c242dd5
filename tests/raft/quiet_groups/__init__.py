"""The tests of what an idle group does with its log and its sessions."""
