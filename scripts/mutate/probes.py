"""Instruments a module for condition coverage.

A test *reaches* a mutant if it runs the mutant's statement. It *triggers* the mutant if the change could have
made a difference there: the clause decided its condition, both sides of the comparison were equal, or the guard
was taken. Thousands of tests reach a hot line, but often only a few trigger its mutants.

Each source file has a block of flags: one that any of its functions sets, and then two for each mutant.
"""

import ast
from collections import defaultdict
from collections.abc import Mapping

from scripts.mutate.mutants import Function, Kind, Mutation

RAN_FLAG = 0
OPERATOR_NAMES = {ast.Lt: "lt", ast.LtE: "le", ast.Gt: "gt", ast.GtE: "ge"}


def reached_flag(number: int) -> int:
    return 1 + 2 * number


def triggered_flag(number: int) -> int:
    return 2 + 2 * number


def block_size(mutant_count: int) -> int:
    return 1 + 2 * mutant_count


def instrument(tree: ast.Module, mutations: Mapping[int, Mutation], offset: int) -> None:
    """Add the probes to the tree in which the mutations were found. Its block of flags begins at `offset`."""
    ast.fix_missing_locations(_Instrumenter(mutations, offset).visit(tree))


class _Instrumenter(ast.NodeTransformer):
    def __init__(self, mutations: Mapping[int, Mutation], offset: int) -> None:
        self._ran_flag = offset + RAN_FLAG
        self._flags_of_statement: dict[ast.AST, list[int]] = defaultdict(list)
        self._triggers_of_node: dict[ast.AST, list[tuple[int, Mutation]]] = defaultdict(list)
        for number, mutation in mutations.items():
            self._flags_of_statement[mutation.statement].append(offset + reached_flag(number))
            trigger = offset + triggered_flag(number)
            if _is_always_triggered(mutation):
                self._flags_of_statement[mutation.statement].append(trigger)
            else:
                self._triggers_of_node[mutation.node].append((trigger, mutation))

    def visit(self, node: ast.AST) -> ast.AST | list[ast.AST]:
        self.generic_visit(node)
        if isinstance(node, Function):
            after_docstring = int(ast.get_docstring(node) is not None)
            node.body.insert(after_docstring, _set_flags([self._ran_flag], node))
        probed = node
        for flag, mutation in self._triggers_of_node.get(node, ()):
            probed = _with_trigger(node, flag, mutation.position)
        if flags := self._flags_of_statement.get(node):
            return [_set_flags(flags, node), probed]
        return probed


def _is_always_triggered(mutation: Mutation) -> bool:
    """Whether reaching a mutant counts as triggering it. A probe would break the short circuit of a chain."""
    is_chain = isinstance(mutation.node, ast.Compare) and len(mutation.node.ops) > 1
    return mutation.kind in (Kind.NEGATION, Kind.STATEMENT) or is_chain


def _with_trigger(node: ast.AST, flag: int, position: int) -> ast.AST:
    match node:
        case ast.If(body=body):
            body.insert(0, _set_flags([flag], body[0]))
        case ast.BoolOp(op, clauses):
            constants = flag, isinstance(op, ast.Or), position == len(clauses) - 1
            clauses[position] = _call("_probe_clause", *map(ast.Constant, constants), clauses[position])
        case ast.Compare(left, [operator], [right]):
            compare = ast.Attribute(_name("_probe_operator"), OPERATOR_NAMES[type(operator)], ast.Load())
            return ast.copy_location(_call("_probe_comparison", ast.Constant(flag), left, right, compare), node)
    return node


def _set_flags(flags: list[int], place: ast.AST) -> ast.stmt:
    targets = [ast.Subscript(_name("_probe_flags"), ast.Constant(flag), ast.Store()) for flag in flags]
    return ast.copy_location(ast.Assign(list[ast.expr](targets), ast.Constant(1)), place)


def _call(function: str, *arguments: ast.expr) -> ast.expr:
    return ast.Call(_name(function), list(arguments), [])


def _name(name: str) -> ast.expr:
    return ast.Name(name, ast.Load())
