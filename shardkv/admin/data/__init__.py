"""Operations on a cluster's data: imports and exports, retained changes and undecided transactions."""
