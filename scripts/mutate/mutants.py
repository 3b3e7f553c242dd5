"""The mutation operators: finds the small bugs that can be planted in a module's functions, and plants one.

A mutant drops a clause of an `and` or `or`, moves a boundary, negates a condition, removes a guard (an early
exit), or removes a statement that changes state. Messages, logging, assertions, a constructor's attributes and
generated code are left alone.
"""

import ast
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from typing import assert_never

Function = ast.FunctionDef | ast.AsyncFunctionDef

MOVED_BOUNDARIES = {ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt}
EXITS = (ast.Return, ast.Raise, ast.Continue, ast.Break)
LOGGERS = ("log", "logger", "logging", "warnings")
# These nodes hold messages or invariants, so nothing within them is mutated.
LEFT_OUT = (ast.Raise, ast.JoinedStr, ast.Assert)


class Kind(Enum):
    CLAUSE = "drop a clause"
    BOUNDARY = "move a boundary"
    NEGATION = "negate a condition"
    GUARD = "remove a guard"
    STATEMENT = "remove a statement"


@dataclass(frozen=True, slots=True)
class Mutation:
    """One change to a syntax tree."""

    kind: Kind
    node: ast.expr | ast.stmt  # The node that the change replaces.
    statement: ast.stmt  # The innermost statement that contains the node. A test *reaches* it by running this.
    function: str  # The name of the innermost function.
    position: int = 0  # The position of the clause or of the comparison within the node.

    @property
    def subject(self) -> ast.expr | ast.stmt:
        """The smallest node that a reader would point at."""
        if isinstance(self.node, ast.BoolOp) and self.kind is Kind.CLAUSE:
            return self.node.values[self.position]
        return self.node.test if isinstance(self.node, ast.If) else self.node

    @property
    def lines(self) -> range:
        return range(self.subject.lineno, (self.subject.end_lineno or 0) + 1)

    def describe(self) -> str:
        subject = ast.unparse(self.subject)
        match self.kind:
            case Kind.CLAUSE:
                return f"drop the clause `{subject}`"
            case Kind.BOUNDARY:
                return f"change `{subject}` to `{ast.unparse(self.replacement())}`"
            case Kind.NEGATION:
                return f"negate `{subject}`"
            case Kind.GUARD:
                return f"remove the guard `if {subject}`"
            case Kind.STATEMENT:
                return f"remove `{subject}`"
        assert_never(self.kind)

    def replacement(self) -> ast.AST:
        match self.kind, self.node:
            case Kind.CLAUSE, ast.BoolOp(op, clauses):
                rest = clauses[: self.position] + clauses[self.position + 1 :]
                return ast.BoolOp(op, rest) if len(rest) > 1 else rest[0]
            case Kind.BOUNDARY, ast.Compare(left, operators, comparators):
                moved = list(operators)
                moved[self.position] = MOVED_BOUNDARIES[type(moved[self.position])]()
                return ast.Compare(left, moved, comparators)
            case Kind.NEGATION, ast.expr() as condition:
                return ast.UnaryOp(ast.Not(), condition)
            case Kind.GUARD, ast.If(condition):
                # The condition is still evaluated, because it may bind a name or have an effect.
                return ast.If(ast.BoolOp(ast.And(), [condition, ast.Constant(False)]), self.node.body, [])
            case Kind.STATEMENT, ast.stmt() as statement:
                # Dead code keeps the function's free variables, so its code can be swapped while it exists.
                return ast.If(ast.Constant(False), [statement], [])
        raise AssertionError(self)


def find_mutations(tree: ast.Module) -> list[Mutation]:
    """All mutations within the module's functions, in the order of the source."""
    return list(_walk(tree, None, ""))


def apply(tree: ast.Module, mutation: Mutation) -> None:
    """Change the tree in which the mutation was found."""

    class Replacer(ast.NodeTransformer):
        def visit(self, node: ast.AST) -> ast.AST:
            if node is mutation.node:
                return ast.copy_location(mutation.replacement(), node)
            return self.generic_visit(node)

    ast.fix_missing_locations(Replacer().visit(tree))


def _walk(node: ast.AST, statement: ast.stmt | None, function: str) -> Iterator[Mutation]:
    if isinstance(node, LEFT_OUT) or _only_logs(node):
        return
    if isinstance(node, ast.stmt):
        statement = node
    if function and statement is not None:
        for kind, changed, position in _changes_of(node, function):
            yield Mutation(kind, changed, statement, function, position)
    if isinstance(node, Function):
        function, children = node.name, list[ast.AST](node.body)
    else:
        children = list(ast.iter_child_nodes(node))
    for child in children:
        yield from _walk(child, statement, function)


def _changes_of(node: ast.AST, function: str) -> Iterator[tuple[Kind, ast.expr | ast.stmt, int]]:
    if isinstance(node, ast.BoolOp):
        for position, clause in enumerate(node.values):
            if not _binds_a_name(clause):  # Any test would notice the missing name.
                yield Kind.CLAUSE, node, position
    if isinstance(node, ast.Compare):
        for position, operator in enumerate(node.ops):
            if type(operator) in MOVED_BOUNDARIES:
                yield Kind.BOUNDARY, node, position
    if isinstance(node, ast.If | ast.While | ast.IfExp) and not isinstance(node.test, ast.Constant):
        yield Kind.NEGATION, node.test, 0
    if isinstance(node, ast.comprehension):
        for condition in node.ifs:
            yield Kind.NEGATION, condition, 0
    if isinstance(node, ast.If) and not node.orelse and isinstance(node.body[-1], EXITS):
        yield Kind.GUARD, node, 0
    if isinstance(node, ast.stmt) and _changes_state(node, function):
        yield Kind.STATEMENT, node, 0


def _changes_state(statement: ast.stmt, function: str) -> bool:
    match statement:
        case ast.Expr(ast.Call() | ast.Await()) | ast.AugAssign():
            return True
        case ast.Assign(targets) | ast.Delete(targets):
            # A constructor's assignments define the attributes, and any test would notice a missing one.
            return function != "__init__" and all(map(_is_state, targets))
    return False


def _is_state(target: ast.expr) -> bool:
    if isinstance(target, ast.Tuple):
        return all(map(_is_state, target.elts))
    return isinstance(target, ast.Attribute | ast.Subscript)


def _binds_a_name(clause: ast.expr) -> bool:
    return any(isinstance(node, ast.NamedExpr) for node in ast.walk(clause))


def _only_logs(node: ast.AST) -> bool:
    match node:
        case ast.Expr(ast.Call(ast.Attribute(ast.Name(owner)))):
            return owner in LOGGERS
        case ast.If(body=body, orelse=orelse):
            return all(map(_only_logs, body + orelse))
    return False
