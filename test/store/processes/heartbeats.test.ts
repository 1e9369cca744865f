/** A process counts as failed if it has stopped writing heartbeats, and only then. */
import { assert, describe } from "@effect/vitest"
import { Context, Effect, Latch } from "effect"
import { Backend, BackendError } from "effect-dgen"
import { RESERVED_PREFIX } from "../../../src/internal/backend/shared/directory.ts"
import { Heartbeats } from "../../../src/internal/store/keys/processTables.ts"
import {
  BackendHeartbeat,
  readHeartbeats,
  readSequence
} from "../../../src/internal/store/processes/backendHeartbeat.ts"
import { controlledProcess, failWith, interceptCommits } from "../../support/commits.ts"
import { bytes, text } from "../../support/driver.ts"
import { backgroundStep, backUp, race } from "../../support/races.ts"

const TIMEOUT_MILLIS = 5_000

/** Starts the heartbeats of three hosts. `failed` collects the positions of those that the first one sees as failed. */
const startRing = Effect.fnUntraced(function*(maxWatches: number | undefined) {
  const [memory, context] = [yield* Backend.Backend, yield* Effect.context()]
  const faults = new Map<number, Parameters<typeof failWith>[0]>()
  const isResponsive = Latch.makeUnsafe(true)
  const hosts = [0, 1, 2].map((n) => {
    const backend = interceptCommits(
      memory,
      (_, commit) => faults.has(n) ? failWith(faults.get(n)!) : isResponsive.whenOpen(commit)
    )
    return BackendHeartbeat.of({ ...backend, maxWatches }, context)
  })
  const failed = new Set<number>()
  for (const [n, host] of hosts.entries()) {
    const ring = [...hosts.slice(n), ...hosts.slice(0, n)]
    const user = {
      onNewId: () => {},
      ring: () => ring.map(({ id }) => ({ heartbeat: id, timeoutMillis: TIMEOUT_MILLIS })),
      onPeersRead: () =>
        hosts.forEach(({ id }, peer) => n === 0 && host.silenceOf(id) >= TIMEOUT_MILLIS && failed.add(peer))
    }
    yield* Effect.acquireRelease(Effect.sync(() => host.attach(user, context)), () => host.detach(user))
  }
  yield* Effect.sleep(10)
  for (const host of hosts) for (const { id } of hosts) host.observe(id, TIMEOUT_MILLIS, false, undefined)
  /** Lets time pass, during which the heartbeats of some hosts fail. */
  const pass = (millis: number, silent: Array<number> = [], reason: "DiskFull" | "Unavailable" = "DiskFull") => {
    for (const n of silent) faults.set(n, reason)
    return Effect.map(Effect.sleep(millis), () => faults.clear())
  }
  return { failed, hosts, isResponsive, pass, first: hosts[0]! }
})

describe.each([["watches", undefined], ["reads", 100]] as const)("a host that %s its successor", (_, maxWatches) => {
  race("sees two peers fail together, and none before", function*() {
    const { failed, pass } = yield* startRing(maxWatches)
    yield* pass(8_000)
    yield* pass(3_000, [1, 2])
    assert.isEmpty(failed)
    yield* pass(5_000, [1, 2])
    assert.sameMembers([...failed], [1, 2])
  })

  race("counts a peer as live only when it has written or registered", function*() {
    const { first, hosts, pass } = yield* startRing(maxWatches)
    yield* hosts[2]!.writeNow
    yield* pass(8_000, [2])
    assert.deepStrictEqual(hosts.map(({ id }) => first.isLive(id)), [true, true, false])
    const { id } = hosts[2]!
    first.observe(id, TIMEOUT_MILLIS, true, undefined)
    assert.deepStrictEqual([first.isLive(id), first.silenceOf(id)], [true, 0])
  })

  race("does not count a stall of the store as a peer's silence", function*() {
    const { failed, isResponsive, pass } = yield* startRing(maxWatches)
    yield* pass(3_000)
    yield* pass(2_000, [1])
    yield* Effect.forkChild(Effect.andThen(isResponsive.close, Effect.delay(isResponsive.open, 4_500)))
    yield* pass(6_000, [1])
    assert.isEmpty(failed)
  })

  race("forgets the silence of a peer that writes again", function*() {
    const { first, hosts, pass } = yield* startRing(maxWatches)
    yield* pass(3_000)
    yield* pass(3_000, [1, 2])
    yield* pass(3_000, [2])
    yield* pass(3_000)
    assert.deepStrictEqual(hosts.map(({ id }) => first.silenceOf(id)), [0, 0, 0])
  })

  for (const reason of ["Unavailable", "DiskFull"] as const) {
    race(`starts to count a silence again after its own heartbeat has failed with ${reason}`, function*() {
      const { failed, pass } = yield* startRing(maxWatches)
      yield* pass(3_000)
      yield* pass(4_500, [1])
      yield* pass(1_500, [0, 1], reason)
      yield* pass(2_500, [1])
      assert.isEmpty(failed)
      yield* pass(5_000, [1])
      assert.deepStrictEqual([...failed], [1])
    })
  }
})

race("a heartbeat ends with its last user, and leaves no row", function*() {
  yield* Effect.scoped(Effect.flatMap(startRing(undefined), ({ pass }) => pass(1_000)))
  assert.isEmpty(yield* Effect.delay(backgroundStep(readHeartbeats), "65 seconds"))
})

/** Starts one host, whose peers the test adds. `told` has what the host last learned of each of them. */
const startHost = Effect.gen(function*() {
  const [{ backend, fail }, context] = [yield* controlledProcess, yield* Effect.context()]
  const host = BackendHeartbeat.of(backend, context)
  const timeouts = new Map<string, number>()
  const told = new Map<string, "unseen" | "live" | "failed">()
  const notices = { newIds: 0, renewals: 0 }
  const user = {
    onNewId: () => void notices.newIds++,
    onRenewal: () => void notices.renewals++,
    ring: () =>
      [[host.id, TIMEOUT_MILLIS] as const, ...timeouts].map(([heartbeat, timeoutMillis]) => ({
        heartbeat,
        timeoutMillis
      })),
    onPeersRead: () => {
      for (const [id, millis] of timeouts) {
        if (host.silenceOf(id) >= millis) told.set(id, "failed")
        else told.set(id, host.isLive(id) ? "live" : "unseen")
      }
    }
  }
  const attach = Effect.sync(() => host.attach(user, context))
  yield* Effect.acquireRelease(attach, () => host.detach(user))
  const addPeer = (id: string, peer: { timeoutMillis?: number; hasRegistered?: boolean; sequence?: number } = {}) => {
    const { hasRegistered = false, sequence, timeoutMillis = TIMEOUT_MILLIS } = peer
    timeouts.set(id, timeoutMillis)
    host.observe(id, timeoutMillis, hasRegistered, sequence)
  }
  const writeCount = backgroundStep((tx) => readSequence(tx, host.id))
  const restart = Effect.andThen(host.detach(user), attach)
  return { addPeer, fail, host, notices, timeouts, told, writeCount, restart }
})

/** Stores the row of a process whose last heartbeat was some minutes ago. */
const leaveRow = (id: string, minutes: number) =>
  backgroundStep((tx) => {
    const row = { sequence: 7, renewedMillis: tx.timeMillis - minutes * 60_000 }
    return Effect.sync(() => Heartbeats.in(RESERVED_PREFIX, []).set(tx, [bytes(id)], row))
  })

describe("a host", () => {
  race("learns at once that a peer which has just registered is live", function*() {
    const { addPeer, told } = yield* startHost
    addPeer("peer", { hasRegistered: true })
    assert.strictEqual(told.get("peer"), "live")
  })

  race("sees a peer fail that has written only before the host's first read", function*() {
    const [{ addPeer, told }, { host: peer }] = [yield* startHost, yield* startHost]
    yield* peer.writeNow
    addPeer(peer.id)
    yield* Effect.sleep(8_000)
    assert.strictEqual(told.get(peer.id), "failed")
  })

  race("counts no silence for the peers that keep writing when a newcomer makes it read their rows", function*() {
    const { addPeer, host } = yield* startHost
    const peers = [yield* startHost, yield* startHost]
    for (const peer of peers) addPeer(peer.host.id, { hasRegistered: true })
    // The peers write halfway between the host's heartbeats.
    yield* Effect.sleep(500)
    for (const peer of peers) peer.addPeer(host.id, { hasRegistered: true })
    yield* Effect.sleep(5_200)
    addPeer("newcomer")
    yield* Effect.sleep(10)
    assert.deepStrictEqual(peers.map((peer) => host.silenceOf(peer.host.id)), [0, 0])
  })

  race("does not take the deletion of a peer's row for a sign of life", function*() {
    const { addPeer, told } = yield* startHost
    addPeer("peer", { sequence: 7 })
    yield* Effect.sleep(1_000)
    assert.strictEqual(told.get("peer"), "unseen")
  })

  race("sees a peer fail although its own heartbeats keep conflicting", function*() {
    const { addPeer, fail, told } = yield* startHost
    addPeer("peer")
    yield* Effect.replicateEffect(Effect.andThen(fail("Conflict"), Effect.sleep(2_000)), 4)
    assert.strictEqual(told.get("peer"), "failed")
  })

  race("writes within a timeout that has just become shorter", function*() {
    const { addPeer, writeCount } = yield* startHost
    addPeer("peer", { hasRegistered: true })
    const before = yield* Effect.delay(writeCount, 10)
    addPeer("peer", { timeoutMillis: 500 })
    assert.isAbove(yield* Effect.delay(writeCount, 400), before)
  })

  for (const absent of ["peer", "host"]) {
    race(`does not hold an old silence against a peer after the ${absent} was away`, function*() {
      const { addPeer, host, restart, timeouts } = yield* startHost
      addPeer("peer")
      yield* Effect.sleep(8_000)
      timeouts.clear()
      yield* absent === "peer" ? Effect.sleep(2_000) : restart
      addPeer("peer")
      assert.strictEqual(host.silenceOf("peer"), 0)
    })
  }

  race("sees a peer fail although it keeps finding the peer's registration", function*() {
    const { addPeer, told } = yield* startHost
    yield* Effect.replicateEffect(Effect.delay(Effect.sync(() => addPeer("peer")), 2_000), 6)
    assert.strictEqual(told.get("peer"), "failed")
  })

  race("does not take the row of a crashed peer for a sign of life after its own heartbeat has failed", function*() {
    const { addPeer, fail, told } = yield* startHost
    yield* Effect.andThen(leaveRow("peer", 0), fail("Unavailable"))
    addPeer("peer")
    yield* Effect.sleep(1_000)
    assert.strictEqual(told.get("peer"), "unseen")
  })

  race("keeps its id and its heartbeats when another tenant layer starts and closes", function*() {
    const { host, writeCount } = yield* startHost
    const [{ id }, other] = [host, { onNewId: () => {} }]
    host.attach(other, yield* Effect.context())
    yield* host.detach(other)
    assert.deepStrictEqual([yield* Effect.delay(writeCount, "65 seconds"), host.id], [1, id])
  })

  race("deletes the row of its earlier id, damaged rows and those that are an hour old, and no other", function*() {
    const { host } = yield* startHost
    yield* Effect.all([leaveRow("recent", 55), leaveRow("expired", 65), leaveRow("damaged", -1e20), host.writeNow])
    yield* host.withdraw(failWith("DiskFull"))
    const rows = yield* Effect.delay(backgroundStep(readHeartbeats), "65 seconds")
    assert.sameMembers(rows.map(({ key }) => text(key![0])), ["recent", host.id])
  })

  /** Starts a host, and records its open watches and whether their commits ask for a notification at once. */
  const startWatching = Effect.fnUntraced(function*(maxWatches?: number) {
    const [open, awaited] = [new Set<Backend.WatchRequest>(), new Set<boolean | undefined>()]
    const backend = interceptCommits(
      { ...yield* Backend.Backend, maxWatches },
      ({ isAwaited, watches }, commit) =>
        Effect.tap(
          commit,
          Effect.sync(() => {
            for (const watch of watches) {
              awaited.add(isAwaited)
              open.add(watch)
              watch.onCancel = () => void open.delete(watch)
            }
          })
        )
    )
    return { ...yield* Effect.provideService(startHost, Backend.Backend, backend), open, awaited }
  })

  race("asks the store to notify its peers at once, and keeps only one watch on its successor", function*() {
    const { addPeer, awaited, open } = yield* startWatching()
    addPeer("peer", { hasRegistered: true })
    yield* Effect.sleep(3_500)
    assert.deepStrictEqual([open.size, [...awaited]], [1, [true]])
  })

  race("watches one of several peers, and none once they have left", function*() {
    const { addPeer, open, timeouts } = yield* startWatching()
    for (const id of ["first", "second"]) addPeer(id, { hasRegistered: true })
    yield* Effect.sleep(1_500)
    assert.strictEqual(open.size, 1)
    timeouts.clear()
    yield* Effect.sleep(1_500)
    assert.isEmpty(open)
  })

  race("uses no watch of a backend that limits them", function*() {
    const { addPeer, open, writeCount } = yield* startWatching(100)
    addPeer("peer", { hasRegistered: true })
    assert.isAbove(yield* Effect.delay(writeCount, 1_500), 0)
    assert.isEmpty(open)
  })

  race("without peers writes once a minute", function*() {
    const { writeCount } = yield* startHost
    assert.strictEqual(yield* Effect.delay(writeCount, "65 seconds"), 1)
  })

  race("takes a new id after a restore, so that the restored rows of its closed layers expire", function*() {
    const { host } = yield* startHost
    const { id } = host
    yield* (yield* backUp).restore
    assert.notStrictEqual(host.id, id)
  })

  race("tells its users of a new id, and writes the row of that id before a peer can miss it", function*() {
    const { addPeer, host, notices, writeCount } = yield* startHost
    addPeer("peer", { hasRegistered: true })
    yield* Effect.delay(host.withdraw(failWith("DiskFull")), 10)
    assert.isAbove(yield* Effect.delay(writeCount, 10), 0)
    assert.strictEqual(notices.newIds, 1)
  })

  race("keeps its id after a deletion that has succeeded or whose tenant is gone", function*() {
    const { host, notices } = yield* startHost
    const closed = new BackendError.BackendError({ reason: new BackendError.Closed({ message: "removed" }) })
    yield* Effect.andThen(host.withdraw(Effect.void), host.withdraw(Effect.fail(closed)))
    assert.strictEqual(notices.newIds, 0)
  })

  race("tells its users of each renewal, and of no other heartbeat", function*() {
    const { addPeer, notices } = yield* startHost
    addPeer("peer", { hasRegistered: true })
    yield* Effect.sleep("70 seconds")
    assert.strictEqual(notices.renewals, 1)
  })

  race("has one heartbeat after a restart, which takes one new id after a restore", function*() {
    const { notices, restart } = yield* startHost
    yield* Effect.andThen(restart, Effect.flatMap(backUp, ({ restore }) => restore))
    assert.strictEqual(notices.newIds, 1)
  })
})

race("a heartbeat reports a wrong clock only while the clock is wrong", function*() {
  const check = { problem: "" as string | undefined, offsetMillis: 0, confirm: () => undefined, listen: () => () => {} }
  // Only the system's clock is checked, and an empty context has that clock.
  const host = BackendHeartbeat.of({ ...yield* Backend.Backend, clockCheck: check }, Context.empty())
  for (const [problem, cause] of [["an hour ahead", "clock"], [undefined, undefined]]) {
    check.problem = problem
    const [row] = yield* Effect.andThen(host.writeNow, backgroundStep(readHeartbeats))
    assert.strictEqual(row!.value!.unready?.cause, cause)
  }
})
