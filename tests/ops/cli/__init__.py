"""The tests of the command line. Those at the top cover all commands, and each subject has a folder.

Commands run against test doubles, a simulated cluster or real processes. Begin with `test_every_command.py`,
which gives wrong input to every command, and finds new commands by itself.

    commands.py                      lists all commands, and runs one in the test process against a real cluster
    tests/sim/workloads/console.py   runs commands against a simulated cluster
    json_fields.py                   finds the fields of a command's JSON output, and those in its help
    tests/helpers/refusals.py        checks a failed command's exit status and reason
"""
