"""The tests of locks, semaphores and registrations."""
