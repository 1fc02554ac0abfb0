"""Tasks run only on nodes that have what they need."""

import json
import shutil

from cluster import SLOTS_PER_NODE, NodeOptions
from scenario import Scenario

SHARE = "/srv/nas"
# How many idle sandboxes with a workspace a node keeps.
IDLE_WORKSPACES = max(SLOTS_PER_NODE, 8)


class Placement(Scenario):
    def test_line_that_no_node_can_run_leaves_no_job_waiting(self):
        for arguments, cause in [
            ("no-such-program ::: a", "no-such-program"),
            ("--gpus 64 echo ::: a", "gpu"),
            ("--network echo ::: a", "network"),
            ("--where 'label.zone = moon' echo ::: a", "zone"),
        ]:
            with self.subTest(arguments):
                self.assert_failed(self.machine.run(f"swarm run {arguments}"), cause)
                self.assertEqual(self.jobs("--state", "running"), [])

    def test_detached_line_with_a_missing_program_leaves_no_job_waiting(self):
        # Nodes remember which programs they lack, so no other test uses this name.
        run = self.machine.run("swarm run --detach mistyped-program ::: a")

        self.assert_failed(run, "mistyped-program")
        self.assertEqual(self.jobs("--state", "running"), [])

    def test_finished_jobs_do_not_use_up_inotify_instances(self):
        for _ in range(IDLE_WORKSPACES + 3):
            self.succeed("swarm run --where 'node = node1' --once true")

        # Two for each idle sandbox, and one sandbox may be about to be evicted.
        instances = self.cluster.open_files("node1").count("anon_inode:inotify")
        self.assertIn(instances, range(2, 2 * (IDLE_WORKSPACES + 1) + 1))

    def test_on_all_keeps_the_files_of_each_machine_apart(self):
        self.machine.write({"input": "one\n"})
        run = self.succeed("swarm run --on-all 'cat input | tee report'")

        names = ["node1", "node2", "node3"]
        reports = {f"{name}/report": "one\n" for name in names}
        self.assertEqual(self.machine.files(), {"input": "one\n", **reports})
        self.assertEqual(run.stdout.count("one\n"), len(names))
        self.assertCountEqual(nodes_of_last_job(self.cluster), names)


class SharedDirectory(Scenario):
    """All nodes offer `SHARE`, but on `unmounted` it is an empty mount point."""

    @classmethod
    def nodes(cls):
        account = cls.resources.account
        cls.mounted, cls.unmounted = (
            account.make_directory(cls.resources.unused_path()) for _ in range(2)
        )
        for directory in (cls.mounted, cls.unmounted):
            account.make_directory(directory / "nas")
        flags = ("--allow-folder", f"{SHARE}:rw")
        return [
            NodeOptions("node1", 0, flags, mounts={"/srv": cls.mounted}),
            NodeOptions("mounted", 1, flags, mounts={"/srv": cls.mounted}),
            NodeOptions(
                "unmounted",
                4,
                (*flags, "--label", "nas=missing"),
                mounts={"/srv": cls.unmounted},
            ),
        ]

    def setUp(self):
        super().setUp()
        self.share = self.mounted / "nas"
        shutil.rmtree(self.share / "data", ignore_errors=True)
        script = (
            f"mkdir {SHARE}/data; cd $_; for n in 1 2 3 4; do echo $n > $n.in; done"
        )
        self.assert_succeeded(self.start_with_share(script))

    def test_tasks_use_it_in_place_on_the_nodes_that_see_it(self):
        run = self.start_with_share(
            f"swarm run -k 'stat -c %i {{}}; cp {{}} {{.}}.out' ::: {SHARE}/data/*.in"
        )

        self.assert_succeeded(run)
        inputs = sorted(self.share.glob("data/*.in"))
        self.assertEqual(run.stdout.split(), [str(it.stat().st_ino) for it in inputs])
        for path in inputs:
            self.assertEqual(path.with_suffix(".out").read_text(), path.read_text())
        self.assertEqual(set(nodes_of_last_job(self.cluster)), {"mounted"})
        self.assert_mount_point_is_empty()

    def test_it_can_be_the_working_directory(self):
        run = self.start_with_share(f"cd {SHARE}/data; swarm run gzip ::: *.in")

        self.assert_succeeded(run)
        names = [path.name for path in self.share.glob("data/*")]
        self.assertCountEqual(names, [f"{number}.in.gz" for number in range(1, 5)])
        self.assert_mount_point_is_empty()

    def test_node_with_an_empty_mount_point_does_not_write_into_it(self):
        self.assert_succeeded(self.start_with_share(f"echo Lab data > {SHARE}/README"))
        self.addCleanup((self.share / "README").unlink)

        self.assert_failed(self.write_on_unmounted_node(), SHARE)
        self.assert_mount_point_is_empty()
        self.wait_for_no_running_job()

    def test_results_are_delivered_if_nodes_cannot_verify_it(self):
        self.assert_succeeded(self.write_on_unmounted_node())

        self.assertEqual((self.share / "data/out").read_text(), "result\n")
        self.assert_mount_point_is_empty()

    def write_on_unmounted_node(self):
        return self.start_with_share(
            "swarm run --where 'label.nas = missing'"
            f" 'mkdir -p {SHARE}/data; echo result > {SHARE}/data/{{}}' ::: out"
        )

    def start_with_share(self, line):
        return self.machine.start(line, mounts=["--bind", str(self.mounted), "/srv"])

    def assert_mount_point_is_empty(self):
        self.assertEqual(list((self.unmounted / "nas").iterdir()), [])


def nodes_of_last_job(cluster):
    """Return the name of the node that ran each task of the newest job."""
    job = json.loads(cluster.query("show", "@last", "--tasks", "-o", "json"))
    return [task["node_name"] for task in job["outcomes"]]
