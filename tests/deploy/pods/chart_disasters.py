"""The loss of several volumes at once, with the steps of docs/how-to/containers.md."""

import time

from kubernetes import NAME, Namespace
from release import ALL, DATA, check_cluster, cluster, get, report
from support import Json, equal, eventually, expect, refused

BACKUP: Json = {"backup": {"store": "/backups", "claim": "backups", "every": "5s"}}


def backup_pod_salvages_and_recovers_after_two_lost_volumes() -> None:
    namespace = Namespace("majority")
    namespace.create_claim("backups")
    with cluster(namespace, {}) as release:
        check_cluster(release.node(2))
        release.lose_volumes(0, 1)
        release.start(0, 1)
        eventually("no ready pod", lambda: not any(release.node(n).ready for n in ALL))

        # The backup pod must stay up even if it starts during the outage.
        release.upgrade(BACKUP)
        pod = release.backup()
        pod.holdfast("backup", "create", "/backups", "--salvage")
        pod.holdfast("backup", "verify", "/backups")
        survivor = f"--endpoints={release.node(2).container.spec.host_names[0]}:7401"
        recover = ["cluster", "recover", survivor, "--from=/backups"]
        eventually("a minute of absence", lambda: pod.holdfast(*recover, "--dry-run"), pause=5)
        pod.holdfast(*recover, "--yes")
        release.wait_until_ready(*ALL)
        check_cluster(release.node(0))
        equal(pod.exit_codes, [])


def pods_wait_after_all_volumes_are_lost_and_return_with_authentication() -> None:
    namespace = Namespace("everything")
    namespace.create_claim("backups")
    values = BACKUP | {"tls": {"clients": ["invoices"]}}
    with cluster(namespace, values) as release:
        pod, user = release.node(0), namespace.download(f"{NAME}-client-invoices")
        pod.holdfast("auth", "enable")
        refused("permission denied", get, pod, user)
        pod.holdfast("auth", "role", "add", "readers")
        pod.holdfast("auth", "role", "grant", "readers", "read", "default")
        pod.holdfast("auth", "user", "add", "invoices", "--role=readers")
        check_cluster(pod)
        lost = report(pod, "map")["cluster"]
        release.upgrade({"clusterId": lost, "initialAuth": True}, "--wait")
        release.wait_for_backup()

        release.lose_volumes(*ALL)
        release.start(*ALL)
        # The pods get time to bootstrap a cluster by mistake.
        time.sleep(10)
        expect(not any(release.node(n).ready for n in ALL), "an empty pod is ready")
        refused(lost, release.node(0).holdfast, "cluster", "status")

        release.upgrade({"clusterId": "", "updateStrategy": "OnDelete"})
        release.delete(*map(release.node, ALL))
        release.wait_until_ready(*ALL)
        refused("permission denied", get, release.node(0), user)
        eventually("the restart of the schedule", lambda: release.backup().exit_codes)
        release.wait_for_backup()
        release.backup().holdfast("restore", "/backups", f"--cluster={lost}", "--yes")
        check_cluster(release.node(0))
        equal(eventually("the restored user", lambda: get(release.node(0), user)), DATA["key1"])


CASES = [
    backup_pod_salvages_and_recovers_after_two_lost_volumes,
    pods_wait_after_all_volumes_are_lost_and_return_with_authentication,
]
