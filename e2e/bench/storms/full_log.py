"""A full audit log, made of a few lines that a gateway has written, with other times, IDs and users."""

import json
import os
import random
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from harness.plane import PlaneError

# The gateway's default: the current file, and five that it has rotated.
FILES = 6
EVENTS_PER_SECOND = 200
# One event in so many is a 429.
REJECTED_EVERY = 100
USERS = 500


@dataclass
class FullLog:
    directory: Path
    # In Unix time.
    first_second: int
    events: int

    def seconds(self) -> int:
        return self.events // EVENTS_PER_SECOND

    def evict(self) -> None:
        """Removes it from the page cache, as on a host that has had other uses for its memory."""
        for path in self.directory.glob("*.log"):
            with path.open("rb") as file:
                os.fsync(file)
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def rejections_in(seconds: int) -> int:
    return seconds * EVENTS_PER_SECOND // REJECTED_EVERY


def timestamp(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def template(line: str) -> str:
    event = json.loads(line)
    text = line.replace("%", "%%").replace(event["auditID"], "%(id)08x" + event["auditID"][8:])
    for key, name in (("requestReceivedTimestamp", "began"), ("stageTimestamp", "ended")):
        text = text.replace(f'"{key}":"{event[key]}"', f'"{key}":"%({name})s"')
    user = event["user"]["username"]
    return text.replace(user, user + "-%(user)d")


def write_full_log(directory: Path, lines: list[str], file_bytes: int, last_second: int) -> FullLog:
    """`lines` must include a 429. No event lies on a whole second, so a search between two of those has an exact result."""
    rejected = [template(line) for line in lines if json.loads(line)["responseStatus"]["code"] == 429]
    served = [template(line) for line in lines if json.loads(line)["responseStatus"]["code"] != 429]
    if not rejected or not served:
        raise PlaneError(f"the gateway has logged {len(rejected)} rejected requests and {len(served)} others, but both kinds are needed")
    dice = random.Random(1)
    # The margin keeps the last event before `last_second`, although the lines differ in length.
    first_second = last_second - 60 - round(1.2 * FILES * file_bytes * len(lines) / sum(map(len, lines)) / EVENTS_PER_SECOND)
    number = 0
    ended = 0.0
    current = directory / "audit.log"
    for index in range(FILES):
        with current.open("w") as file:
            size = 0
            while size < file_bytes:
                ended = first_second + (number + 0.5) / EVENTS_PER_SECOND
                chosen = dice.choice(served if number % REJECTED_EVERY else rejected)
                size += file.write(chosen % {"id": number, "began": timestamp(ended - 0.002), "ended": timestamp(ended), "user": dice.randrange(USERS)})
                number += 1
        os.utime(current, (ended, ended))
        if index < FILES - 1:
            current.rename(directory / f"audit-{timestamp(ended + 0.001).replace(':', '-').removesuffix('Z')}.log")
    return FullLog(directory, first_second, number)
