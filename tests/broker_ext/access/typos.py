"""ACL files with and without a typo, and a broker that reloads them."""

from tests.broker_ext.access.deployment import deployed, write

WRITE = "topic write #\n"
GOOD = WRITE + "pattern read to/%c/#\n"
TYPO = WRITE + "pattern read ot/%c/#\n"
PART = WRITE + "pattern read to/%c/config\n"
NEWS = "topic read news\n"
QUEUED = [b"%d" % number for number in range(10)]


def serving(rules=GOOD, file="acl", **options):
    write(file, rules)
    return deployed(access={"acl_file": file, "allow_anonymous": True}, **options)


def changes(broker):
    return broker.plugin._service._acl_changes


async def reload(broker, rules):
    """Edit the file, and return the lines that the command ``reload`` prints."""
    write("acl", rules)
    await broker.reload()
    return await changes(broker).describe()
