from .node import Runtime as Runtime
from .node import SharedParameters as SharedParameters
