from .files import put_back as put_back
from .files import write_directory as write_directory
