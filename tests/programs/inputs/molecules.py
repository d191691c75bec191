"""Chains of carbon with different ends, and their lengths to learn."""

from pathlib import Path

rows = [f"{'C' * length}{end},{length}" for length in range(1, 11) for end in ("O", "N", "F", "Cl", "S")]
Path("molecules.csv").write_text("\n".join(["smiles,length", *rows]))
