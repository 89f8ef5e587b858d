"""Graph files as other programs write them: GraphML, GML, directed edges and timed contacts."""

import gzip

import networkx as nx
import pytest

from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.core.client_names import ClientNames
from fedsim.graphs.topology import EdgeList
from fedsim.scenario import from_dict
from tests.combinations.cases import change
from tests.gossip.test_specification import QUADRATIC

CYCLE = "Source,Target,Type\n0,1,Directed\n1,2,Directed\n2,0,Directed\n"
CONTACTS = "time,source,target\n100,0,1\n159,1,0\n220,1,2\n"
PATH = {(0, 1), (1, 0), (1, 2), (2, 1)}
WRITERS = [nx.write_graphml, nx.write_gml]


@pytest.fixture
def file(tmp_path):
    return tmp_path / "graph"


def read_arcs(file, round=1, names=None, **options):
    world = EnvironmentInfo(0, 3, client_names=names or ClientNames())
    graph = EdgeList(path=str(file), **options).get_graph(world, round)
    return set(zip(graph.senders.tolist(), graph.receivers.tolist(), strict=True))


@pytest.mark.parametrize("write", WRITERS)
@pytest.mark.parametrize("nodes", [(0, 1, 2), (1, 2, 3), (9, 10, 200)], ids=str)
def test_numbered_nodes_keep_their_order(write, nodes, file, caplog):
    a, b, c = nodes
    write(nx.MultiGraph([(b, c), (c, b), (b, b), (a, b)]), file)
    assert read_arcs(file) == PATH
    assert ("client_ids" in caplog.text) == (a != 0)


@pytest.mark.parametrize("write", WRITERS)
def test_named_nodes_find_their_clients(write, file, caplog):
    write(nx.DiGraph([("Oslo", "São Paulo", {"weight": 2}), ("São Paulo", "Bern"), ("Bern", "Oslo")]), file)
    packed = gzip.compress(file.read_bytes())
    file = file.with_suffix(".gz")
    file.write_bytes(packed)
    assert read_arcs(file, names=ClientNames(("São Paulo", "Oslo", "Bern"))) == {(1, 0), (0, 2), (2, 1)}
    assert "'weight'" in caplog.text
    assert read_arcs(file) == {(0, 1), (1, 2), (2, 0)}
    with pytest.raises(ScenarioError, match="Bern"):
        read_arcs(file, names=ClientNames(("São Paulo", "Oslo", "Rome")))


@pytest.mark.parametrize(
    ("text", "options"),
    [
        ("Source,Target,Type,Id,Weight\n0,1,Directed,0,1\n1,2,Undirected,1,1\n2,0,directed,2,1\n", {}),
        ("directed;to;from\ntrue;1;0\nfalse;2;1\ntrue;0;2\n", {}),
        ("a b type\n0 1 Directed\n1 2 Mutual\n2 0 Directed\n", {}),
        ("0 1\n1 2\n2 1\n2 0\n", {"directed": True}),
    ],
)
def test_directed_edges_go_from_source_to_target(text, options, file):
    file.write_text(text)
    assert read_arcs(file, **options) == {(0, 1), (1, 2), (2, 1), (2, 0)}
    assert len(read_arcs(file, directed=False)) == 6


@pytest.mark.parametrize(
    "text",
    [
        CONTACTS,
        "31220\t1558\t1567\t3B\t3B\n31240\t1558\t1567\t3B\t3B\n31340\t1567\t1570\t3B\t5A\n",
        "% sym\n0 1 1 1082040961\n2 1 1 1082041081\n",
        "t i j\n120 1 2\n0 0 1\n",
        "Meetings\n\nTime,one,other\n2024-05-03 23:59:00,0,1\n2024-05-04T02:01:00+02:00,1,2\n",
        "source;target;start_s;end_s\n0;1;0,5;60,5\n1;2;121;121\n",
        '{"source": 0, "target": 1, "time": 0}\n{"source": 2, "target": 1, "time": 125.125}\n',
        "# Meetings\n# source target time weight\n\n0 1 20 900\n# a pause\n1 2 140 1\n",
        "% Columns: i j start end n gap\n1\t2\t20\t40\t1\t0\n2\t3\t140\t160\t1\t0\n",
        "#timestamp,user_a,user_b,rssi\n2024-05-03 10:00:00,0,1,-80\n2024-05-03 10:02:00,1,2,-81\n",
        "timestamp,user_a,user_b,rssi\n20,0,1,-80\n140,1,2,-81\n",
        "# from Monday to Friday\n0 1 20 1\n1 2 140 1\n",
    ],
    ids=[
        "header",
        "SocioPatterns",
        "time last",
        "unsorted",
        "dates",
        "intervals",
        "JSON",
        "#",
        "%",
        "# CSV",
        "users",
        "prose",
    ],
)
def test_contacts_exist_in_their_round_and_repeat(text, file):
    file.write_text(text)
    rounds = [read_arcs(file, round, round_s=60) for round in range(1, 7)]
    assert rounds == 2 * [{(0, 1), (1, 0)}, set(), {(1, 2), (2, 1)}]


@pytest.mark.parametrize(
    ("row", "column"),
    [("{i} {j} {t} 1", 3), ("{i} {j} {t} 200 {j} 0", 3), ("{i} {j} {j} {t}", 4), ("{t} {i} {j} 7", 1)],
)
def test_guessed_time_is_named(row, column, file, caplog):
    file.write_text(f"{row.format(i=0, j=1, t=20)}\n{row.format(i=1, j=2, t=80)}\n")
    assert read_arcs(file, 2, round_s=60) == {(1, 2), (2, 1)}
    assert f"column {column} is read as the time" in caplog.text


@pytest.mark.parametrize("round_s", [120, 121])
def test_contacts_in_one_round_get_a_warning(round_s, file, caplog):
    file.write_text(CONTACTS)
    read_arcs(file, round_s=round_s)
    assert ("round_s" in caplog.text) == (round_s == 121)


def test_isolated_contacts_need_longer_rounds(file, run, caplog):
    file.write_text(CONTACTS)
    run(QUADRATIC, {"strategy.topology": {"kind": "edges", "path": file.name, "round_s": 20}})
    assert "topology.round_s" in caplog.text
    assert "churn" not in caplog.text


@pytest.mark.parametrize("names", [("Site A", "Site B", "Site C"), ("a", "b", "c"), ("user 1", "user 2", "user 3")])
def test_names_of_clients_are_no_header(names, file):
    file.write_text("{1},{2}\n{0},{1}\n".format(*names))
    assert read_arcs(file, names=ClientNames(names)) == PATH


@pytest.mark.parametrize("write", WRITERS)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_encodings_and_comments_do_not_hide_the_format(write, encoding, file):
    write(nx.path_graph(3), file)
    file.write_text(file.read_text().replace("graph [", "graph [ # a path\n # of three"), encoding, newline="\r\n")
    assert read_arcs(file, encoding=None if encoding.startswith("utf-8") else encoding) == PATH


def test_contact_lasts_until_its_end(file):
    file.write_text("source,target,start,end\n0,1,0,0.3\n1,2,0.3,0.35\n")
    assert [min(read_arcs(file, round, round_s=0.1)) for round in range(1, 5)] == [(0, 1)] * 3 + [(1, 2)]


@pytest.mark.parametrize(
    ("text", "column"),
    [
        (CONTACTS, "time"),
        ("u,v,type\n0,1,friend\n1,2,colleague\n", "type"),
        ("a,b,note\n0,1,\n1,2,slow link\n", "note"),
        ("a,b,strength\n0,1,1\n1,2,1\n", "strength"),
        ("id,FromNodeId,ToNodeId\n1,0,1\n2,1,2\n", "id"),
        ("x,y,site1,site2\n0,1,Oslo,Bern\n1,2,Bern,Rome\n", "site1"),
        ("source,target,weight\n0,1,2\n1,2,3\n", "weight"),
    ],
)
def test_unused_column_is_named(text, column, file, caplog):
    file.write_text(text)
    assert read_arcs(file) == PATH
    assert repr(column) in caplog.text


@pytest.mark.parametrize(
    ("text", "options", "pattern"),
    [
        ("0 1\n1 2\n", {"round_s": 1}, "round_s"),
        ("20 0 1\n40 1 2\n", {}, ":1:1.*round_s"),
        ("id,x,y\n1,0,1\n2,1,2\n", {}, ":1:.*source.*'id', 'x', 'y'"),
        ("time,user_a,user_b,device_a,device_b\n1,0,1,2,1\n", {"round_s": 1}, "source.*'device_b'"),
        ("source,target,when\n0,1,5\n", {"round_s": 1}, "timestamp.*'when'"),
        ("time,source,target\n", {"round_s": 1}, "no edges"),
        ("source,target\n", {}, "no edges"),
        (CONTACTS + "soon,0,2\n", {"round_s": 1}, ":5:1.*soon"),
        (CONTACTS + "300,0\n", {"round_s": 1}, ":5:1"),
        (CONTACTS + "300,0,7\n", {"round_s": 1}, "data.clients: 4"),
        ("time,source,target\n0,0,1\n", {"round_s": 1}, "disconnected"),
        (CYCLE + "0,2,Direkted\n", {}, ":5:1"),
        ("0 1\n2 1\n", {"directed": True}, "directed"),
        ("<graphml><graph>", {}, "GraphML"),
        ("graph [ node [ id 0", {}, "GML"),
        ("<?xml version='1.0'?>\n<gexf>", {}, "GEXF"),
        ("digraph G {\n graph [rankdir=LR]\n 0 -> 1\n}", {}, "DOT"),
    ],
)
def test_faulty_file_is_rejected(text, options, pattern, file):
    file.write_text(text)
    with pytest.raises(ScenarioError, match=pattern):
        read_arcs(file, **options)


@pytest.mark.parametrize(
    ("text", "options", "messages"),
    [
        (CYCLE, {}, [3, 3, 3, 3]),
        (CONTACTS, {"round_s": 60}, [2, 0, 2, 2]),
        ("\n".join(nx.generate_graphml(nx.path_graph(3))), {}, [4, 4, 4, 4]),
    ],
    ids=["directed", "contacts", "GraphML"],
)
@pytest.mark.slow
def test_run_sends_one_message_per_arc(text, options, messages, file, run):
    file.write_text(text)
    topology = {"kind": "edges", "path": file.name, **options}
    result = run(QUADRATIC, {"participation": {"kind": "full"}, "strategy.topology": topology})
    assert list(result.read("messages_attempted").values()) == messages


@pytest.mark.parametrize("section", ["strategy", "participation"])
def test_tracking_and_walks_reject_directed_edges(section, file):
    file.write_text(CYCLE)
    scenario = change(QUADRATIC, {"strategy.tracking": True, "participation": {"kind": "walk"}})
    key, topology = f"{section}.topology", {"kind": "edges", "path": str(file)}
    with pytest.raises(ScenarioError) as error:
        from_dict(change(scenario, {key: topology}))
    assert [problem.key for problem in error.value.problems] == [key]
    from_dict(change(scenario, {key: topology | {"directed": False}}))


@pytest.mark.parametrize("ends", [("source", "target"), ("u", "v"), ("From", "To")])
@pytest.mark.parametrize("options", [{}, {"sep": "\t"}, {"sep": ";", "quoting": 2}, {"index_label": "id"}], ids=str)
def test_edges_may_have_the_index_of_pandas(ends, options, tmp_path, caplog):
    nx.to_pandas_edgelist(nx.Graph([(2, 1), (1, 0)]), *ends).to_csv(tmp_path / "edges.csv", **options)
    assert read_arcs(tmp_path / "edges.csv") == PATH
    assert bool(caplog.messages) == ("index_label" in options)
