/** Different work never gives a provider the same key, and a retry of the same work always does. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Schema, Stream } from "effect"
import { Admin, Backend, DgenServer, DgenWorkflow, Tenant } from "effect-dgen"
import { copy } from "../../../src/internal/tools/cli/maintenance/copy.ts"
import { withClockOffset } from "../../support/setClock.ts"
import {
  Charges,
  failNext,
  KINDS,
  Payment,
  Provider,
  Relay,
  Relays,
  send,
  type Services,
  Shop,
  test,
  tuid,
  work
} from "./shop.ts"

const ONE_OF_EACH = KINDS.map((kind) => ({ kind, item: kind }))

const assertKeys = (requests: ReadonlyArray<ReadonlyArray<string>>, total: number, distinct = total) => {
  const keys = requests.flat().map((request) => request.split(" ")[1]!)
  assert.deepStrictEqual([keys.length, new Set(keys).size], [total, distinct])
  for (const key of keys) assert.match(key, /^[0-9a-f]{32}$/)
}

const assertConsistent = Effect.map(
  Stream.runCollect(Admin.tenants.check()),
  (found) => assert.deepStrictEqual(found, [])
)

const removePayment = Effect.flatMap(
  Payment.executionId({ item: "execution" }),
  (id) => Tenant.transact(Admin.workflows.remove("Payment", id))
)

describe("different work", () => {
  for (const tag of ["Place", "PlaceLater", "PlaceByAction", "PlaceAfterLock"] as const) {
    test(`two equal ${tag} messages create different keys, although the names are used again`, () =>
      Effect.gen(function*() {
        const round = Effect.tap(Effect.andThen(send(tag, ONE_OF_EACH), work()), removePayment)
        assertKeys(yield* Effect.all([round, round]), 2 * KINDS.length)
      }))
  }

  test("a message that is sent after a restore does not get the keys of an equal one that was lost", (world) =>
    Effect.gen(function*() {
      const restore = yield* world.backup
      const round = Effect.andThen(send("Place", ONE_OF_EACH), work())
      assertKeys(yield* Effect.all([round, Effect.andThen(restore, round)]), 2 * KINDS.length)
    }))

  test("a job that is added after a restore does not get the key of an equal one that was lost", (world) =>
    Effect.gen(function*() {
      const restore = yield* world.backup
      const round = Effect.andThen(Tenant.transact(Charges.add("a", "a")), work())
      assertKeys(yield* Effect.all([round, Effect.andThen(restore, round)]), 2)
    }))

  test("equal messages and schedules create different keys in two tenants", () =>
    Effect.gen(function*() {
      const schedule = Charges.layerCron("daily", { cron: "0 0 * * *", data: "a" })
      const round = (name: string) =>
        Effect.provide(
          Effect.andThen(send("Place", ONE_OF_EACH), work("30 seconds", schedule)),
          Tenant.layer([name]),
          { local: true }
        )
      const both = Effect.all([round("a"), round("b")])
      assertKeys([
        ...yield* both,
        ...yield* Effect.delay(
          Effect.forEach(
            ["a", "b"],
            (name) => Effect.provide(work("30 seconds", schedule), Tenant.layer([name]), { local: true })
          ),
          "1 day"
        )
      ], 2 * KINDS.length + 2)
    }))

  test("a copy of a tenant has the keys of its source for future occurrences of a schedule and a timer", () =>
    Effect.gen(function*() {
      const schedule = Charges.layerCron("daily", { cron: "0 0 * * *", data: "cron" })
      const inTenant = (name: string) => Effect.provide(Tenant.layer([name]), { local: true })
      yield* send("PlaceEvery", [{ kind: "action", item: "timer" }]).pipe(
        Effect.andThen(work("30 seconds", schedule)),
        inTenant("source")
      )
      const backend = yield* Backend.Backend
      const at = (name: string) => ({ backend, name, path: [name] })
      yield* copy(at("source"), at("target"), { restart: false, progress: () => Effect.void })
      yield* Effect.sleep("1 day")
      const [source, target] = yield* Effect.forEach(
        ["source", "target"],
        (name) => inTenant(name)(work("30 seconds", schedule))
      )
      assert.lengthOf(source!, 2)
      assert.sameDeepMembers([...target!], [...source!])
    }))

  test("init creates different keys for a server that has terminated and is created again", () =>
    Effect.gen(function*() {
      yield* Provider.useSync(({ initial }) => initial.push({ kind: "callTx", item: "a" }))
      const round = Effect.andThen(Effect.flatMap(Shop.client({ tuid }), (client) => client.cast("Close")), work())
      assertKeys(yield* Effect.all([round, round]), 2)
    }))

  test("an idempotency key that is used again after its expiry creates different keys", () =>
    Effect.gen(function*() {
      const client = yield* Shop.client({ tuid })
      const cast = client.cast("Place", [{ kind: "action", item: "a" }], { idempotencyKey: "key" })
      const round = Effect.andThen(cast, work())
      assertKeys(yield* Effect.all([round, Effect.delay(round, "2 days")]), 2)
    }))

  test("a handler creates different keys each time that it takes the lock, also after a requeue of its dead letter", () =>
    Effect.gen(function*() {
      yield* Effect.andThen(failNext("lock", "lock"), send("PlaceBeforeLock", [{ kind: "callTx", item: "a" }]))
      const first = yield* work()
      const { items: [letter] } = yield* Tenant.transact(Admin.deadLetters.list("Shop", tuid))
      yield* Tenant.transact(Admin.deadLetters.requeue("Shop", tuid, letter!.id))
      assertKeys([first, yield* work()], 3)
      yield* assertConsistent
    }))

  test("a timer that fires again for the same time after a wrong clock creates different keys", () =>
    Effect.gen(function*() {
      const client = yield* Shop.client({ tuid })
      yield* client.castLater("Place", [{ kind: "action", item: "a" }], { cron: "0 * * * *" })
      const otherProcess = Effect.provide(work(), Tenant.layer(["shop"]), { local: true })
      const early = yield* withClockOffset({ aheadMillis: 3 * 3_600_000 }, otherProcess)
      assertKeys([early, yield* work("190 minutes")], 4)
      yield* assertConsistent
    }))

  const orders = [{ kind: "action", item: "death" }] as const
  type Step = Effect.Effect<unknown, unknown, Services>
  const ENDS: Record<string, { readonly start: Step; readonly again: Step }> = {
    "a resubmitted job": {
      start: Tenant.transact(Relays.add("relay", orders, { onEnd: Shop.continuation("JobEnded", { tuid }) })),
      again: Tenant.transact(Relays.resubmit("relay"))
    },
    "a requeued job": {
      start: Effect.andThen(
        failNext("relay", "relay"),
        Tenant.transact(Relays.add("relay", orders, { onEnd: Shop.continuation("JobEnded", { tuid }) }))
      ),
      again: Relays.requeueAll()
    },
    "a requeued durable action": {
      start: Effect.andThen(failNext("relay", "relay"), send("PlaceByAction", orders)),
      again: Admin.durableActions.requeueAll("Shop")
    },
    "a retried execution": {
      start: Effect.andThen(
        failNext("relay", "relay"),
        Tenant.transact(
          DgenWorkflow.startTx(Relay, { orders }, { onEnd: Shop.continuation("ExecutionEnded", { tuid }) })
        )
      ),
      again: Effect.flatMap(Relay.executionId({ orders }), (id) => Tenant.transact(Admin.workflows.retry("Relay", id)))
    }
  }

  for (const [name, { again, start }] of Object.entries(ENDS)) {
    test(`each end of ${name} creates different keys`, () =>
      Effect.gen(function*() {
        assertKeys(yield* Effect.forEach([start, again, again], (step) => Effect.andThen(step, work())), 3)
        yield* assertConsistent
      }))
  }
})

describe("the same work", () => {
  class Desk extends DgenServer.Service<Desk>()("Desk", {
    hosted: true,
    state: Schema.Null,
    messages: { Ask: DgenServer.call() }
  }) {}

  test("a call that crashes inline keeps its id in the queue", () =>
    Effect.gen(function*() {
      const ids = new Map<number, string>()
      const behaviour = Desk.behaviour({
        init: Effect.succeed(null),
        handlers: {
          Ask: (_, state, { attempt, id }) => {
            ids.set(attempt, id)
            return attempt === 1 ? Effect.die("crash") : DgenServer.reply(undefined, state)
          }
        }
      })
      yield* Layer.build(Desk.layerHost(behaviour))
      yield* Effect.delay((yield* Desk.client({ tuid })).call("Ask"), "5 seconds")
      assert.deepStrictEqual([ids.size, new Set(ids.values()).size], [2, 1])
    }))

  test("a job has one key in all its attempts, also after a requeue, and another for the run after a resubmit", () =>
    Effect.gen(function*() {
      yield* Effect.andThen(failNext("a", "a"), Tenant.transact(Charges.add("a", "a")))
      const attempts = [yield* work(), yield* Effect.andThen(Charges.requeueAll(), work())]
      assertKeys(attempts, 3, 1)
      assertKeys([...attempts, yield* Effect.andThen(Tenant.transact(Charges.resubmit("a")), work())], 4, 2)
    }))

  test("a dead job gets a new key when it is added again with the same id and data", () =>
    Effect.gen(function*() {
      const additions = [
        Charges.add("a", "a"),
        Charges.add("a", "a", { ifExists: "resubmit" }),
        Charges.add("a", "a", { ifExists: "replaceIfEnded" }),
        Effect.andThen(Charges.remove("a"), Charges.add("a", "a"))
      ]
      const runs = yield* Effect.forEach(
        additions,
        (add) => failNext("a", "a").pipe(Effect.andThen(Tenant.transact(add)), Effect.andThen(work()))
      )
      assertKeys(runs, 2 * additions.length, additions.length)
    }))

  for (const [data, distinct] of [["a", 1], ["b", 2]] as const) {
    test(`a job that waits for a retry ${distinct === 1 ? "keeps its key with the same" : "gets a new key with other"} data`, () =>
      Effect.gen(function*() {
        yield* Effect.andThen(failNext("a"), Tenant.transact(Charges.add("a", "a")))
        const first = yield* work("0.5 seconds")
        yield* Tenant.transact(Charges.add("a", data, { ifExists: "resubmit", delay: "3 seconds" }))
        assertKeys([first, yield* work()], 2, distinct)
      }))
  }

  test("a locked handler has one id in all its attempts, also after a requeue of its dead letter", () =>
    Effect.gen(function*() {
      yield* Effect.andThen(failNext("a", "a"), send("Place", [{ kind: "lock", item: "a" }]))
      const first = yield* work()
      const { items: [letter] } = yield* Tenant.transact(Admin.deadLetters.list("Shop", tuid))
      yield* Tenant.transact(Admin.deadLetters.requeue("Shop", tuid, letter!.id))
      assertKeys([first, yield* work()], 3, 1)
    }))
})
