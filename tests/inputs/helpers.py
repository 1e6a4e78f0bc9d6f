"""What the tests of users' inputs share."""

from http.client import HTTPConnection

from defaults.helpers import triune
from support import HOST

# The ways in which editors and shells save a text.
SAVED = {
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "byte order mark": lambda text: text.encode("utf-8-sig"),
    "UTF-16": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "empty last line": lambda text: f"{text}\n".encode(),
    "no final line break": lambda text: text.rstrip("\n").encode(),
    "trailing blanks": lambda text: text.replace("\n", " \t\n").encode(),
}


def command(cluster, line, *words, **options):
    """Runs a command of `triune` against the first member. It may fail."""
    return triune(cluster, *line.split(), *words, f"--endpoints={cluster.addresses('etcd')[0]}", **options)


def succeed(cluster, line, *words, **options):
    result = command(cluster, line, *words, **options)
    assert result.returncode == 0, result
    return result.stdout


def get(cluster, path, **headers):
    """Returns the status and the text of a page of the admin port."""
    connection = HTTPConnection(HOST, cluster.ports[0]["admin"])
    try:
        connection.request("GET", path, headers=headers)
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()
