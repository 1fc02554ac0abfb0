"""Reduces a failing recipe to the choices that its failure depends on."""

from collections.abc import Callable

from tests.shell.corpus import Case
from tests.shell.generator import DIMENSIONS, Recipe, render


def shrink(recipe: Recipe, still_fails: Callable[[Case], bool]) -> Case:
    """Simplify one choice at a time, until each further step would lose the failure."""
    tried = {render(recipe): True}
    is_minimal = False
    while not is_minimal:
        is_minimal = True
        for dimension, choices in DIMENSIONS.items():
            simpler = {**recipe, dimension: next(iter(choices))}
            case = render(simpler)
            if case not in tried:
                tried[case] = still_fails(case)
            if tried[case] and simpler != recipe:
                recipe, is_minimal = simpler, False
    return render(recipe)
