/** A process counts as failed if it has stopped writing heartbeats, and only then. */
import { assert, describe } from "@effect/vitest"
import { Effect, Latch } from "effect"
import { Backend } from "effect-dgen"
import { BackendHeartbeat, readHeartbeats } from "../../../src/internal/store/processes/backendHeartbeat.ts"
import { failWith, interceptCommits } from "../../support/commits.ts"
import { backgroundStep, race } from "../../support/races.ts"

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
