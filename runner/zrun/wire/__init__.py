"""The messages between agents and the coordinator.

An agent sends its whole state *up* in a `report`, and the coordinator sends the state that it wants *down* in an
`order`. `frames` encodes both, and `beats` makes the frequent reports cheap to decode. Most other modules define parts
of these messages.
"""
