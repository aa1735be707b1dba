"""Judges pages while machines, links, name servers and the bucket fail (chaos/README.md, "A hard day"). Exits with 1 on a fault."""

import os
import signal
import time

import network
import rig

HOLD = 10
RULES = [
    {"record": "site:incident:max", "expr": "max by (site) (incident)"},
    {"alert": "Incident", "expr": "site:incident:max == 1", "for": f"{HOLD}s"},
    {"alert": "Down", "expr": "up == 0 or absent(up)", "for": f"{HOLD}s"},
    {"alert": "LowTraffic", "expr": "sum(rate(requests_total[30s])) < 5 and on () requests_total offset 40s"},
]
SITES = ["old", "cut", "blind", "short", "long"]
ALLOWANCE = 30
# An Alertmanager resolves an alert that it has not heard of for so long.
VALIDITY = 240


class Side:
    """A pager with two Alertmanagers, which are known by name."""

    def __init__(self, name):
        self.pager = rig.Pager(name)
        gossip = [rig.free_address() for _ in range(2)]
        self.machines = [[], [], []]
        targets = []
        for number, own in enumerate(gossip):
            address = rig.free_address()
            flags = [f"--config.file={self.pager.file}", f"--storage.path={rig.DIRECTORY}/{name}-am{number}", f"--web.listen-address={address}"]
            cluster = [f"--cluster.listen-address={own}", f"--cluster.advertise-address={own}", f"--cluster.peer={gossip[1 - number]}"]
            self.add(number, f"{name}-am{number}", rig.TOOLS / "prometheus-alertmanager", *flags, *cluster, "--cluster.peer-timeout=2s")
            targets.append(network.named(address))
        self.alerting = {"alertmanagers": [{"static_configs": [{"targets": targets}]}]}

    def add(self, machine, *command):
        self.machines[machine].append([command, rig.spawn(*command)])
        return self.machines[machine][-1]

    def kill(self, machine):
        for _, process in self.machines[machine]:
            process.kill()
            process.wait()

    def start(self, machine):
        for program in self.machines[machine]:
            program[1] = rig.spawn(*program[0])


class World:
    def __init__(self):
        self.started = time.time()
        self.names = network.NameServer()
        self.incidents = {}
        self.ours = Side("metrolith")
        self.theirs = Side("pair")
        rules = rig.save("rules.yml", {"groups": [{"name": "day", "interval": rig.INTERVAL, "rules": RULES}]})
        job = {"job_name": "app", "scrape_interval": rig.INTERVAL, "static_configs": [{"targets": [rig.serve(self.scrape)]}]}
        shared = {"scrape_configs": [job], "rule_files": [rules]}
        for number in range(2):
            file = rig.save(f"p{number}.yml", {**shared, "alerting": self.theirs.alerting})
            flags = [f"--config.file={file}", f"--storage.tsdb.path={rig.DIRECTORY}/p{number}", f"--web.listen-address={rig.free_address()}"]
            self.theirs.add(number, f"p{number}", rig.TOOLS / "prometheus", *flags)
        self.bucket = rig.s3()
        self.nodes = [rig.free_address() for _ in range(3)]
        self.switch = network.Switch()
        listeners = [rig.free_address() for _ in self.nodes]
        peers = [self.switch.port(number, address) for number, address in enumerate(listeners)]
        for number, address in enumerate(self.nodes):
            own = {"node_name": f"n{number}", "http": address, "grpc": listeners[number], "grpc_advertise": peers[number]}
            own |= {"data_dir": f"{rig.DIRECTORY}/n{number}", "join": ",".join(peers), "bucket": "s3://metrics", "shards": 3}
            file = rig.save(f"n{number}.yml", {**own, **shared, "alerting": self.ours.alerting})
            self.switch.programs[number] = self.ours.add(number, f"n{number}", rig.BINARY, "serve", "--config", file)
        assert rig.until(lambda: rig.data(self.nodes[0], "cluster", members="all").get("settled"), 120), f"see {rig.DIRECTORY}"

    def scrape(self, _path, _headers, _body):
        lines = [f'incident{{site="{site}"}} {int(self.lasts(site, time.time()))}\n' for site in SITES]
        return 200, "".join([*lines, f"requests_total {10 * (time.time() - self.started)}\n"]).encode()

    def lasts(self, site, at):
        begin, end = self.incidents.get(site, (0, 0))
        return begin <= at < end

    def begin(self, site, seconds=float("inf")):
        self.incidents[site] = (time.time(), time.time() + seconds)

    def on_both_sides(self, action, machine):
        for side in self.ours, self.theirs:
            action(side, machine)


def partition(world):
    """The first node is cut off while two go on."""
    world.switch.isolated = 0
    time.sleep(10)
    world.begin("cut", 20)
    time.sleep(40)
    world.switch.isolated = None
    time.sleep(20)


def outage(world):
    """Without names and the bucket, both sides lose all machines but the first. Returns the time of that."""
    world.names.is_silent = True
    world.bucket.send_signal(signal.SIGSTOP)
    world.on_both_sides(Side.kill, 2)
    world.begin("blind", 20)
    time.sleep(30)
    world.on_both_sides(Side.kill, 1)
    began = time.time()
    time.sleep(10)
    world.begin("long")
    time.sleep(VALIDITY - 30)
    world.begin("short", 20)
    time.sleep(40)
    world.names.is_silent = False
    world.bucket.send_signal(signal.SIGCONT)
    for machine in 1, 2:
        world.on_both_sides(Side.start, machine)
    return began, time.time()


def judge(world, began, ended):
    pager = world.ours.pager
    rig.expect("the short incident is resolved", rig.until(lambda: pager.heard("Incident", "short", "resolved"), 60))
    span = {"query": f'count_over_time(site:incident:max{{site="old"}}[{int(ended - began)}s])', "time": ended}

    def recorded():
        return sum(float(one["value"][1]) for one in rig.data(world.nodes[1], "query", **span).get("result", []))

    rig.expect("the recorded series has no hole", rig.until(lambda: recorded() >= (ended - began) // 2, 60), recorded())
    time.sleep(2 * HOLD)
    for site in SITES:
        ours, theirs = ([page["at"] for page in side.pager.heard("Incident", site)] for side in (world.ours, world.theirs))
        late = ours[0] - theirs[0] if ours and theirs else float("inf")
        rig.expect(f"{site} pages at most {ALLOWANCE} s after the pair", late <= ALLOWANCE, f"{late:.0f} s")
        resolutions = [page["at"] for page in pager.heard("Incident", site, "resolved")]
        rig.expect(f"{site} is not resolved while it lasts", not any(world.lasts(site, at) for at in resolutions))
        rig.expect(f"{site} does not page again once it is resolved", not (resolutions and ours[-1] > resolutions[0]))
    false = [page["labels"] for page in pager.pages if page["labels"]["alertname"] in ("Down", "LowTraffic")]
    rig.expect("nothing pages falsely", not false, false)


def main():
    network.enter_namespace()
    os.environ.update(AWS_ALLOW_HTTP="true", AWS_REGION="us-east-1", AWS_ACCESS_KEY_ID="twin", AWS_SECRET_ACCESS_KEY="twin")
    world = World()
    world.begin("old")
    assert rig.until(lambda: all(side.pager.heard("Incident", "old") for side in (world.ours, world.theirs)), 90), "no first page"
    partition(world)
    judge(world, *outage(world))
    rig.finish()


if __name__ == "__main__":
    main()
