"""The rows of the web console. Only the search has a peer."""

from collections.abc import Callable, Iterable
from urllib.parse import urlencode

from compare.features.commands import GREP, orders_topic
from compare.features.registry import subjects
from compare.features.rows import Prepare, Row, Trial
from compare.features.shapes import NEEDLE, NEEDLES
from compare.features.site import Site
from compare.features.web import WebClient
from compare.features.wire import expect


def page(path: Callable[[Site], str], text: Callable[[Site], str]) -> Prepare:
    """A page of the admin port that must have a text, on a node with its topics and groups."""
    def prepare(site: Site) -> Trial:
        assert site.groups
        address, wanted = path(site), text(site)

        def trial() -> float:
            web = WebClient(site.addresses.admin)
            expect(f"{address} has {wanted}", wanted in web.text(address), True)
            return web.seconds

        return trial

    return prepare


def listing(path: str, names: Callable[[Site], Iterable[str]]) -> Prepare:
    """A list that is shown in pages, so that it may leave out any one of the names."""
    def prepare(site: Site) -> Trial:
        wanted = [*names(site)]

        def trial() -> float:
            web = WebClient(site.addresses.admin)
            web.text(f"/console/{path}")
            return web.seconds

        data = WebClient(site.addresses.admin).text(f"/console/{path}?format=json")
        strings = {*data.split('"')}
        expect("missing names", [name for name in wanted if name not in strings], [])
        return trial

    return prepare


def search(site: Site) -> Trial:
    path = f"/console/topics/{orders_topic(site)}/records?"

    def trial() -> float:
        web, found = WebClient(site.addresses.admin), 0
        query = {"format": "json", "search": NEEDLE}
        while True:
            result = web.json(path + urlencode(query))
            expect("the search's error", result["error"], None)
            found += len(result["records"])
            if result["state"] == "finished":
                break
            query["cursor"] = result["cursor"]
        expect("records found", found, NEEDLES)
        return web.seconds

    return trial


def wide_topic(site: Site) -> str:
    return site.wide_topic


ROWS = [
    Row("search", search, GREP, limit=1),
    Row("overview", page(lambda _: "/console/", lambda site: site.shapes.prefix.split("-")[0])),
    Row("topics", listing("topics", lambda site: site.topics)),
    Row("topic", page(lambda site: f"/console/topics/{site.wide_topic}", wide_topic)),
    Row("topic settings", page(lambda site: f"/console/topics/{site.wide_topic}/settings",
                               lambda _: "retention.ms")),
    Row("newest records", page(lambda site: f"/console/topics/{site.wide_topic}/records",
                               lambda _: "customer")),
    Row("groups", listing("groups", lambda site: site.groups)),
    Row("group", page(lambda site: f"/console/groups/{site.wide_group}",
                      lambda site: site.shapes.name("topic-"))),
    Row("schemas", listing("schemas", subjects)),
    Row("cluster", page(lambda _: "/console/cluster", lambda _: "leader")),
    Row("node", listing("cluster/nodes/1", lambda site: site.topics)),
    Row("clients", page(lambda _: "/console/cluster/clients", lambda _: "compare")),
    Row("transactions", listing("cluster/transactions", lambda site: site.transactions)),
    Row("users and ACLs", listing("cluster/access", lambda site: site.users + site.acls)),
]
