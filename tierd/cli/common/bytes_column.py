"""The amount and speed of a progress bar, in the units of all other output."""

from rich.progress import ProgressColumn, Task
from rich.table import Column
from rich.text import Text

from tierd.status.text import size


class BytesColumn(ProgressColumn):
    """Omits what is not known yet."""

    def __init__(self) -> None:
        super().__init__(Column(no_wrap=True))

    def render(self, task: Task) -> Text:
        if task.total is None and not task.completed:
            return Text()
        total = "" if task.total is None else f"/{size(int(task.total))}"
        speed = f" {size(int(task.speed))}/s" if task.speed else ""
        return Text(f"{size(int(task.completed))}{total}{speed}", style="progress.download")
