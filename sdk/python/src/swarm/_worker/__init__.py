"""The persistent worker that runs calls on a node.

Workers have only the standard library and cloudpickle for certain, so the modules of this
package, and those that they import, must not import anything else.
"""

from .supervisor import main

__all__ = ["main"]
