/** Tests that calls that wait, backlogs and spikes of other work keep no call out, and are not starved by calls. */
import { assert, describe } from "@effect/vitest"
import { Array, Effect, Fiber, Layer } from "effect"
import { Tenant, Transaction } from "effect-dgen"
import { byTier } from "../../../support/tier.ts"
import { burst, offer, type Request } from "../traffic.ts"
import {
  Absent,
  assertAllAnswered,
  assertServes,
  client,
  type Fleet,
  gateIf,
  Hosted,
  PATIENT,
  runIn,
  Started,
  tenant,
  test
} from "./fleet.ts"

/** The first server that `Fleet.add` does not call. */
const OTHER = 10_000

const call = (server: number, tag: "Lock" | "Defer" | "Crash", options = {}) =>
  Effect.flatMap(client(OTHER + server), (target) => target.call(tag, undefined, options))

const cast = (server: number, tag: "Note" | "Act") =>
  Effect.flatMap(client(OTHER + server), (target) => target.cast(tag))

const WAITS: Record<string, (server: number, options: object) => Effect.Effect<unknown, unknown, Tenant.Tenant>> = {
  "their locked handlers": (server, options) => call(server, "Lock", options),
  "a lock": (server, options) =>
    Effect.raceFirst(call(server, "Lock", options), Effect.delay(call(server, "Defer", options), 500)),
  "deferred replies": (server, options) => call(server, "Defer", options),
  "crashing servers": (server, options) => call(server, "Crash", options),
  "slow actions": (server, options) =>
    Effect.andThen(cast(server, "Act"), Effect.delay(call(server, "Defer", options), 500)),
  "a definition without a host": (server, options) =>
    Effect.flatMap(Absent.client({ tuid: [server] }), (target) => target.call("Defer", undefined, options))
}

/** Commits one step for each of `size` servers, from outside the limited store. */
const prepare = (size: number, step: (tuid: [number]) => Effect.Effect<unknown, unknown, Transaction.Transaction>) =>
  Effect.forEach(
    Array.chunksOf(Array.range(OTHER, OTHER + size - 1), 500),
    (ids) => Tenant.transact(Effect.forEach(ids, (id) => step([id])))
  ).pipe(Effect.provide(tenant))

const BACKLOGS = {
  casts: (size: number) => prepare(size, (tuid) => Hosted.castTx("Note", undefined, { tuid })),
  timers: (size: number) => prepare(size, (tuid) => Hosted.castLaterTx("Note", { tuid, delay: 100 }))
}

/** Returns the number of casts and timers that are handled during an effect. */
const notesDuring = Effect.fnUntraced(function*(fleet: Fleet, effect: Effect.Effect<unknown, unknown>) {
  const before = fleet.noteCount
  yield* effect
  return fleet.noteCount - before
})

const write: Request<Tenant.Tenant> = (index) => Tenant.transact(Transaction.set(["other", index], new Uint8Array()))

for (const shape of ["1x", "1+1"] as const) {
  describe(shape, () => {
    for (const [reason, wait] of Object.entries(WAITS)) {
      // Of 1,500 servers, some also wait for the host's `maxLocked`.
      for (const servers of [reason === "a lock" ? 1_500 : 600, 3]) {
        test(`calls that wait for ${reason} on ${servers} servers keep no other call out`, "nightly", function*(fleet) {
          fleet.store.keysPerSecond = 50_000
          yield* fleet.start(shape)
          yield* Effect.forkChild(
            burst(Math.max(600, servers), (index) => fleet.run(wait(index % servers, { timeout: "30 seconds" })))
          )
          yield* assertServes(20, 1.5, fleet.add())
        })
      }
    }

    for (const [kind, makeBacklog] of Object.entries(BACKLOGS)) {
      test(
        `a call overtakes a backlog of ${kind}, which drains under a full load of calls`,
        gateIf(shape === "1+1" && kind === "casts"),
        function*(fleet) {
          const size = byTier({ quick: 1_000, full: shape === "1+1" ? 5_000 : 1_500 })
          fleet.store.keysPerSecond = 2_000
          yield* fleet.start(shape)
          yield* makeBacklog(size)
          for (const server of [0, 1, OTHER + size - 1]) {
            yield* Effect.sleep(300)
            assert.isBelow(yield* notesDuring(fleet, fleet.addTo(client(server))), 400)
          }
          assert.isAbove(yield* notesDuring(fleet, offer(300, 4, fleet.add())), 50)
          yield* Effect.sleep(size * 15)
          assert.isAtLeast(fleet.noteCount, size)
        }
      )
    }

    const spikes: Record<string, Request<Tenant.Tenant>> = {
      casts: (index) => cast(index, "Note"),
      transactions: write,
      "transactions that sleep": () => Tenant.transact(Effect.sleep("3 seconds"))
    }
    for (const [kind, request] of Object.entries(spikes)) {
      test(
        `a spike of ${kind} succeeds, and so do the calls beside it`,
        gateIf(shape === "1+1" && kind === "transactions"),
        function*(fleet) {
          fleet.store.keysPerSecond = kind === "casts" ? 8_000 : kind === "transactions" ? 1_000 : 3_000
          yield* fleet.start(shape)
          const spike = yield* Effect.forkChild(fleet.run(burst(kind === "casts" ? 12_000 : 3_000, request)))
          yield* assertServes(5, 4, fleet.add())
          assertAllAnswered(yield* Fiber.join(spike))
        }
      )
    }

    test("nested calls do not wait for the calls that wait for them", "nightly", function*(fleet) {
      fleet.store.keysPerSecond = 20_000
      yield* fleet.start(shape)
      const relay = (index: number) =>
        Effect.flatMap(client(index), (target) => target.call("Relay", [1_000 + index, 2_000 + index]))
      assertAllAnswered(yield* fleet.run(burst(200, relay)))
    })
  })
}

// The host locks 1,000 servers. The calls that would lock further servers wait for its `maxLocked`.
for (const servers of [1_000, 1_500]) {
  for (const locker of ["this", "another"] as const) {
    test(
      `a call amid calls to ${servers} servers that ${locker} process locks is answered`,
      gateIf(servers === 1_500 && locker === "this"),
      function*(fleet) {
        fleet.store.keysPerSecond = 50_000
        yield* fleet.start("1+1")
        const callAll = (tag: "Lock" | "Defer") => burst(servers, (id) => call(id, tag, { timeout: "30 seconds" }))
        const { context } = yield* fleet.spawn(Layer.empty)
        yield* Effect.forkChild(locker === "this" ? fleet.run(callAll("Lock")) : runIn(context, callAll("Lock")))
        yield* Effect.sleep("1 second")
        yield* Effect.forkChild(fleet.run(callAll("Defer")))
        // A stalled process sends its newest call beyond the limit, so the checked call must not be the newest.
        yield* Effect.forkChild(Effect.delay(fleet.run(callAll("Defer")), 2))
        yield* Effect.delay(fleet.addTo(client(0), { timeout: "3 seconds" }), 1)
      }
    )
  }
}

// Calls that may lock have a limit of their own, so their answers free no permit for an ordinary call, and vice versa.
for (const [kind, stuckTag] of [["an ordinary", "Defer"], ["a locking", "Lock"]] as const) {
  test(`answers to the other kind of call do not keep ${kind} call waiting amid locks`, "gate", function*(fleet) {
    fleet.store.keysPerSecond = 50_000
    yield* fleet.start("1+1")
    const callAll = (tag: "Lock" | "Defer", first: number, count: number) =>
      burst(count, (id) => call(first + id, tag, { timeout: "30 seconds" }))
    const lockBriefly: Request = (id) => fleet.run(Effect.flatMap(client(id), (target) => target.call("Relay", [])))
    const [checked, other] = stuckTag === "Defer" ? [fleet.add(), lockBriefly] : [lockBriefly, fleet.add()]
    yield* Effect.forkChild(runIn((yield* fleet.spawn(Layer.empty)).context, callAll("Lock", 0, 480)))
    yield* Effect.forkChild(offer(20, 4, other))
    yield* Effect.sleep("1 second")
    yield* Effect.forkChild(fleet.run(callAll(stuckTag, 0, 400)))
    // A stalled process sends its newest call beyond the limit, so the checked call must not be the newest.
    yield* Effect.forkChild(Effect.delay(fleet.run(callAll(stuckTag, 400, 80)), 2))
    yield* Effect.delay(checked(0), 1)
  })
}

test("a distant store does not keep a call waiting amid locks", "gate", function*(fleet) {
  fleet.store.keysPerSecond = 50_000
  yield* fleet.start("1+1")
  const callAll = (tag: "Lock" | "Defer", first: number, count: number) =>
    burst(count, (id) => call(first + id, tag, { timeout: "30 seconds" }))
  yield* Effect.forkChild(runIn((yield* fleet.spawn(Layer.empty)).context, callAll("Lock", 0, 480)))
  yield* Effect.sleep("2 seconds")
  fleet.store.roundTripMillis = 110
  yield* Effect.forkChild(fleet.run(callAll("Defer", 0, 400)))
  // A stalled process sends its newest call beyond the limit, so the checked call must not be the newest.
  yield* Effect.forkChild(Effect.delay(fleet.run(callAll("Defer", 400, 80)), 2))
  yield* Effect.delay(fleet.add()(0), 1)
})

test("the calls to a dead host keep no call to another host out", "nightly", function*(fleet) {
  fleet.store.keysPerSecond = 50_000
  yield* fleet.start("1+2")
  yield* fleet.hosts[0]!.kill
  yield* assertServes(500, 4, fleet.add())
})

test("calls to servers that nobody has started keep no call to a started server out", "gate", function*(fleet) {
  fleet.store.keysPerSecond = 50_000
  yield* fleet.start("1+1")
  yield* runIn((yield* fleet.spawn(Layer.empty)).context, Started.start(fleet.started, { tuid: [0] }))
  yield* Effect.forkChild(
    burst(1_500, (id) => fleet.addTo(Started.client({ tuid: [1 + id] }), { timeout: "30 seconds" }))
  )
  yield* assertServes(20, 3, () => fleet.addTo(Started.client({ tuid: [0] })))
})

test("calls whose replies are deferred keep no call to their server out", "gate", function*(fleet) {
  yield* fleet.start("1+1")
  yield* Effect.forkChild(burst(200, () => fleet.run(call(0, "Defer"))))
  yield* Effect.sleep("2 seconds")
  yield* assertServes(1, 1, () => fleet.addTo(client(OTHER)))
})

test("a stream of calls to crashing servers keeps no other call out", "gate", function*(fleet) {
  fleet.store.keysPerSecond = 50_000
  yield* fleet.start("1+1")
  yield* Effect.forkChild(offer(400, 2, (id) => fleet.run(call(id, "Crash"))))
  yield* assertServes(1, 2, () => fleet.addTo(client(0), { timeout: "1 second" }))
})

test("a stream of calls that wait for maxLocked keeps no other call out", "gate", function*(fleet) {
  fleet.store.keysPerSecond = 50_000
  yield* fleet.start("1+1")
  yield* Effect.forkChild(offer(400, 5, (id) => fleet.run(call(id, "Lock"))))
  yield* assertServes(1, 5, () => fleet.addTo(client(0), { timeout: "1 second" }))
})

test("a stream of calls to servers that nobody has started keeps no other call out", "gate", function*(fleet) {
  fleet.store.keysPerSecond = 50_000
  yield* fleet.start("1+1")
  yield* runIn((yield* fleet.spawn(Layer.empty)).context, Started.start(fleet.started, { tuid: [0] }))
  yield* Effect.forkChild(offer(100, 10, (id) => fleet.addTo(Started.client({ tuid: [1 + id] }))))
  yield* assertServes(5, 5, () => fleet.addTo(Started.client({ tuid: [0] })))
})

test("a call to an idle started server overtakes the casts of the others", "gate", function*(fleet) {
  fleet.store.keysPerSecond = 5_000
  yield* fleet.start("1+1")
  const start = (id: number) => Started.start(fleet.started, { tuid: [OTHER + id] })
  yield* runIn((yield* fleet.spawn(Layer.empty)).context, burst(1_501, start))
  // These servers expect another call.
  yield* burst(700, (id) => fleet.addTo(Started.client({ tuid: [OTHER + id] }), PATIENT))
  yield* Effect.sleep("2 seconds")
  yield* prepare(1_500, (tuid) => Started.castTx("Note", undefined, { tuid }))
  assert.isBelow(yield* notesDuring(fleet, fleet.addTo(Started.client({ tuid: [OTHER + 1_500] }))), 400)
})
