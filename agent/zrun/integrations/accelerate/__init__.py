"""The integration of Accelerate. Importing it does not import Accelerate."""

from zrun.integrations.accelerate.resumable import Resumable

__all__ = ["Resumable"]
