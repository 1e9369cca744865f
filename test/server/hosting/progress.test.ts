/** Tests that a hosted server's work is found and run at once, and never has to wait for a poll. */
import { assert, describe } from "@effect/vitest"
import { Effect, Exit, Fiber, Latch, Schema, Scope, Stream } from "effect"
import { Admin, DgenServer, Tenant, Tuple } from "effect-dgen"
import { trimLog } from "../../../src/internal/queue/notificationLog.ts"
import { getIndexKeys, hash, LOG_NAMES, ReadyMarkers, SHARD_COUNT } from "../../../src/internal/queue/readyIndex.ts"
import type { Behaviour } from "../../../src/internal/server/definition/model/model.ts"
import { fireDueAlarms } from "../../../src/internal/server/hosting/dueTimers.ts"
import { Members } from "../../../src/internal/server/hosting/membership.ts"
import { ServerKeys } from "../../../src/internal/server/storage/layout/layout.ts"
import { Alarms } from "../../../src/internal/server/storage/rows/alarmIndex.ts"
import { INSTANCE_ID_BYTES } from "../../../src/internal/store/table/limits.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { controlledProcess, overtake } from "../../support/commits.ts"
import { backgroundStep, race } from "../../support/races.ts"
import { pushRaw } from "../../support/rawQueue.ts"
import { address, begin, makeShelf, operate, settle } from "../shelf.ts"
import { inTenant, interceptedTenant, otherTenantLayer, overwrite } from "../support.ts"

const { transact } = Tenant
const { behaviour, client, host, put, queue, Shelf, texts } = makeShelf()

const shelfAt = (number: number) => Shelf.client({ tuid: [number] })
const statesOf = (numbers: ReadonlyArray<number>) => transact(Shelf.statesTx(numbers.map((number) => [number])))

/** Fires the server's alarm before its timer is due, as a host does whose clock has just been set back. */
const fireAlarmEarly = backgroundStep(Effect.fnUntraced(function*(tx) {
  const { definition } = behaviour as unknown as Behaviour
  const { indexes } = new ServerKeys(tx.prefix, address.tuid, definition).ref
  const alarms = yield* Alarms.of(indexes).range(tx, { limit: 1 })
  yield* fireDueAlarms(definition, indexes, [alarms[0]!.rawKey])
}))

/** Discards the stored notifications, so that a host that has not read them must scan. */
const trimNotifications = backgroundStep(Effect.fnUntraced(function*(tx) {
  for (const name of LOG_NAMES) {
    const log = getIndexKeys(tx.prefix, "Shelf").log(name)
    const [last] = yield* tx.getRange(log, Uint8Array.of(...log, 0xff), { limit: 1, reverse: true })
    if (last !== undefined) trimLog(tx, log, last.key)
  }
}))

describe("the store is consistent after every commit, so that another host could continue,", () => {
  type Server = Effect.Success<ReturnType<typeof host>>
  const unlock = transact(Admin.servers.unlock("Shelf", address.tuid))
  const CASES: Record<
    string,
    (server: Server) => Array<Effect.Effect<unknown, { _tag: string }, Tenant.Tenant | Scope.Scope>>
  > = {
    "a server sends itself a message": (server) => [server.cast("Forward", "last")],
    "a cast waits for the lock of an inline call": (server) => [begin(server.call("Work", "a")), put("last")],
    "a cast waits for a locked handler that crashes": (server) => [begin(server.call("Work", "crash")), put("last")],
    "a cast waits for a lock that is broken": (
      server
    ) => [begin(server.priorityCall("Work", "a")), put("last"), settle, unlock],
    "a timer fires during a lock": (
      server
    ) => [server.cast("Hold", "a"), server.castLater("Put", "last", { delay: 500 })],
    "an alarm fires early during a lock": (
      server
    ) => [server.cast("Hold", "a"), server.castLater("Put", "last", { delay: 500 }), settle, fireAlarmEarly],
    "a server with an idempotency record terminates": (server) => [
      server.castAll([["Put", "a", { idempotencyKey: "a" }], ["Close"], ["Put", "last", { idempotencyKey: "last" }]])
    ]
  }
  for (const [title, steps] of Object.entries(CASES)) {
    race(`while ${title}`, function*() {
      const problems: Array<string> = []
      const check = Stream.runForEach(Admin.tenants.check(), ({ problem }) => Effect.sync(() => problems.push(problem)))
      const observer = inTenant(yield* otherTenantLayer)
      const tenant = yield* interceptedTenant({ after: () => Effect.orDie(observer(check)) })
      yield* inTenant(tenant)(Effect.flatMap(host(), (server) => Effect.all(steps(server))))
      assert.deepStrictEqual([(yield* Effect.delay(texts, 1_100))?.at(-1), problems], ["last", []])
    })
  }
})

describe("a host's limits", () => {
  race("a server that waits for a retry holds neither a slot nor a lock permit", function*() {
    yield* (yield* client).castAll([["Put", "crash"], ["Hold", "a"]])
    yield* host({ concurrency: 1, maxLocked: 1 })
    yield* transact(
      Effect.forEach([1, 2, 3], (number) => Shelf.castTx(number === 1 ? "Hold" : "Put", "a", { tuid: [number] }))
    )
    assert.deepStrictEqual(yield* Effect.delay(statesOf([1, 2, 3]), 100), [[], ["a"], ["a"]])
  })

  for (const tag of ["Work", "Hold"]) {
    race(`a lock permit is free again after the commit of its message (${tag}) has failed`, function*() {
      const other = yield* controlledProcess
      const server = yield* other.run(host({ maxLocked: 1 }))
      yield* other.fail("DiskFull", "header")
      yield* tag === "Work" ? Effect.ignore(server.call("Work", "a")) : Effect.andThen(server.cast("Hold", "a"), settle)
      assert.strictEqual(yield* (yield* shelfAt(1)).call("Work", "b"), "b")
    })
  }

  race("a message in the middle of a batch waits for the lock permit that an inline call holds", function*() {
    const server = yield* host({ maxLocked: 1 })
    yield* Effect.ignore((yield* shelfAt(1)).call("Work", "a", { timeout: 100 }))
    yield* server.castAll([["Put", "a"], ["Hold", "b"]])
    assert.deepStrictEqual([yield* texts, yield* server.locked], [["a"], false])
    assert.deepStrictEqual(yield* Effect.delay(texts, 2_000), ["a", "b"])
  })

  race("a message that has given up its wait for a lock permit does not take one later", function*() {
    const server = yield* host({ maxLocked: 1 })
    yield* begin((yield* shelfAt(1)).call("Work", "a"))
    yield* Effect.flip(server.priorityCall("Work", "b", { timeout: 100 }))
    assert.strictEqual(yield* server.call("Work", "c"), "c")
  })

  race("a host at maxActions continues when the action of an inline call ends", function*() {
    yield* Effect.andThen((yield* host({ maxActions: 1 })).call("Ship"), put("a"))
    assert.deepStrictEqual([yield* texts, yield* Effect.delay(texts, 1_000)], [undefined, ["a"]])
  })

  for (const options of [{ idleTimeToLive: 10 }, { maxResident: 0 }, { maxCacheBytes: 1 }]) {
    race(`a shutdown waits for the action of a server that ${Object.keys(options)} would passivate`, function*() {
      const { control, host } = makeShelf()
      yield* Effect.scoped(Effect.flatMap(host(options), (server) => Effect.andThen(server.call("Ship"), settle)))
      assert.strictEqual(control.shipped, 1)
    })
  }
})

describe("a host's timers", () => {
  const numbers = Array.from({ length: 1_000 }, (_, number) => number)
  const ofOneShard = numbers.filter((number) => hash(Tuple.pack([number])) % SHARD_COUNT === 0)
  const remind = (number: number, delay: number, text = "a") =>
    Shelf.castLaterTx("Put", text, { tuid: [number], delay })

  for (
    const [kind, gapMillis, length] of [["simultaneous", 0, 1], ["successive", 10, 1], ["large", 0, 260_000]] as const
  ) {
    race(`${kind} timers of the servers of one shard all fire on time`, function*() {
      const servers = ofOneShard.slice(0, length === 1 ? 6 : 3)
      yield* transact(
        Effect.forEach(servers, (number, index) => remind(number, 100 + index * gapMillis, "a".repeat(length)))
      )
      yield* Effect.andThen(host(), Effect.sleep(200))
      assert.notInclude(yield* statesOf(servers), undefined)
    })
  }

  race("a timer fires although the clock was set back after a host had found its alarm due", function*() {
    yield* Effect.all([transact(Shelf.castLaterTx("Put", "a", { ...address, delay: 500 })), fireAlarmEarly, host()])
    assert.deepStrictEqual(yield* Effect.delay(texts, 500), ["a"])
  })

  race("a timer that is due during a pause fires when the tenant resumes", function*() {
    yield* Effect.all([host(), transact(Admin.tenants.pause()), settle, transact(remind(1, 10)), settle])
    yield* Effect.andThen(transact(Admin.tenants.resume()), settle)
    assert.deepStrictEqual(yield* statesOf([1]), [["a"]])
  })

  race("another host fires a timer that commits after the sender's host has closed", function*() {
    const [first, scope] = [yield* controlledProcess, yield* Scope.fork(yield* Effect.scope)]
    yield* first.run(Scope.provide(host(), scope))
    const held = yield* first.hold("agenda")
    const sender = yield* Effect.forkChild(first.run(transact(remind(1, 500))))
    yield* Effect.all([held.reached, Scope.close(scope, Exit.void), host(), held.release, Fiber.join(sender)])
    assert.deepStrictEqual(yield* Effect.delay(statesOf([1]), 600), [["a"]])
  })

  race("a host takes over the timers of a host that shuts down", function*() {
    const [first, servers] = [yield* controlledProcess, numbers.slice(0, 8)]
    yield* Effect.all([first.run(host()), host(), Effect.sleep(2_000)])
    yield* Effect.andThen(first.run(transact(Effect.forEach(servers, (number) => remind(number, 500)))), first.stop)
    assert.notInclude(yield* Effect.delay(statesOf(servers), 600), undefined)
  })
})

race("an undecodable message in the middle of a batch is not blamed on the message before it", function*() {
  yield* Effect.all([put("a"), transact(pushRaw(queue, [new Uint8Array(3)])), put("b")])
  const server = yield* host({ consumeK: 10, deadLetterThreshold: 1 })
  assert.deepStrictEqual(yield* texts, ["a", "b"])
  yield* server.kill
})

race("removing an undecodable message lets the next one run at once", function*() {
  const messages = { Other: DgenServer.cast() }
  class Newer extends DgenServer.Service<Newer>()("Shelf", { hosted: true, state: Schema.Null, messages }) {}
  yield* Effect.all([transact(Newer.castTx("Other", undefined, address)), put("a"), host(), operate("remove")])
  assert.deepStrictEqual(yield* texts, ["a"])
})

race("a server whose only message was removed no longer counts as having work", function*() {
  yield* Effect.all([put("crash"), host(), operate("remove"), Effect.sleep(5_000)])
  assert.isEmpty(
    yield* backgroundStep((tx) => ReadyMarkers.of(getIndexKeys(tx.prefix, "Shelf")).range(tx, { limit: 1 }))
  )
})

race("removing one of two messages whose locked handlers have crashed ends the delay of the other", function*() {
  const { client, control, host, texts } = makeShelf()
  const options = { deadLetterThreshold: 5 }
  yield* (yield* client).castAll([["Hold", "crash a"], ["Hold", "crash b"]])
  yield* Effect.all([Effect.scoped(host(options)), host(options), Effect.sleep(1_500)])
  control.isFixed = true
  yield* operate("remove")
  assert.deepStrictEqual(yield* Effect.delay(texts, 1_000), ["crash b"])
})

race("a host handles the queued messages behind one that stops the server", function*() {
  yield* Effect.all([begin((yield* client).call("Stop")), put("a"), host()])
  assert.deepStrictEqual(yield* texts, ["a"])
})

race("a server that stops on its host loses neither a running action nor a waiting inline call", function*() {
  const { control, host } = makeShelf()
  const other = yield* controlledProcess
  const reply = yield* Effect.scoped(Effect.gen(function*() {
    const server = yield* Effect.tap(other.run(host()), (server) => server.call("Ship"))
    const held = yield* other.hold("first")
    yield* Effect.andThen(begin(server.call("Ask", "first")), begin(server.call("Stop")))
    const call = yield* begin(server.call("Ask", "last"))
    return yield* Effect.andThen(held.release, call.outcome)
  }))
  assert.deepStrictEqual([reply, control.shipped], ["last", 1])
})

race("a server that waits for the only slot runs when a slow turn ends", function*() {
  const other = yield* controlledProcess
  yield* other.run(host({ concurrency: 1 }))
  const held = yield* other.hold("header")
  yield* Effect.all([transact(Shelf.castTx("Put", "a", { tuid: [1] })), held.reached, put("b"), settle, held.release])
  assert.deepStrictEqual(yield* texts, ["b"])
})

race("a damaged row among the hosts does not keep a host from joining", function*() {
  const members = Members.in((yield* CurrentTenant).prefix, [])
  const key = members.pack([new Uint8Array(INSTANCE_ID_BYTES)])
  yield* Effect.all([overwrite([{ op: "set", key, value: new Uint8Array(1) }]), put("a"), host()])
  assert.deepStrictEqual(yield* texts, ["a"])
  yield* overwrite([{ op: "clear", key }])
})

race("a host notices an unlock that commits during the turn that has found the lock", function*() {
  const other = yield* controlledProcess
  yield* begin((yield* other.run(host())).priorityCall("Work", "a"))
  const held = yield* other.holdDurability("last")
  yield* begin(other.run(put("last")))
  yield* begin(other.run(transact(Admin.servers.unlock("Shelf", address.tuid))))
  yield* held.release
  assert.deepStrictEqual(yield* texts, ["last"])
})

race("a host keeps its slots when the servers in its run queue move to a host that joins", function*() {
  const servers = Array.from({ length: 12 }, (_, number) => number)
  yield* (yield* host({ concurrency: 1, maxActions: 1 })).call("Ship")
  yield* transact(Effect.forEach(servers, (number) => Shelf.castTx("Put", "a", { tuid: [number] })))
  yield* inTenant(yield* otherTenantLayer)(host())
  assert.notInclude(yield* Effect.delay(statesOf(servers), 2_000), undefined)
})

describe("servers that move between hosts", () => {
  const servers = Array.from({ length: 12 }, (_, number) => number)
  const castToAll = (tag: "Put" | "Hold", text: string) =>
    transact(Effect.forEach(servers, (number) => Shelf.castTx(tag, text, { tuid: [number] })))
  const assertAllHave = (expected: ReadonlyArray<string>) =>
    Effect.map(statesOf(servers), (states) => assert.deepStrictEqual(states, servers.map(() => expected)))

  race("a server gets a lock permit although those that waited before it have moved", function*() {
    yield* Effect.all([host({ maxLocked: 1 }), castToAll("Hold", "a"), settle])
    yield* inTenant(yield* otherTenantLayer)(host())
    yield* Effect.delay(assertAllHave(["a"]), servers.length * 1_000 + 100)
  })

  race("all servers run if some move during a turn that finds no lock permit", function*() {
    const first = yield* controlledProcess
    yield* begin((yield* first.run(host({ maxLocked: 1 }))).call("Work", "a"))
    // The casts commit after the new host's scan, and notify only the first host.
    const held = yield* first.hold("local")
    yield* begin(first.run(castToAll("Hold", "local")))
    yield* first.whileAsleep(Effect.all([host(), Effect.sleep(400), held.release, settle]))
    // The servers that have moved start at once, so no further one starts until the first host has a permit again.
    assert.deepStrictEqual(yield* Effect.delay(statesOf(servers), 50), yield* Effect.delay(statesOf(servers), 300))
    yield* Effect.delay(assertAllHave(["local"]), servers.length * 1_000 + 1_100)
  })

  race("a cast that overtakes the release of a lock runs, although the new host misses that release", function*() {
    const mayCommit = yield* Latch.make(true)
    const [first, second] = [yield* interceptedTenant({ before: () => mayCommit.await }), yield* controlledProcess]
    yield* Effect.all([inTenant(first)(host()), castToAll("Hold", "a"), settle, second.run(host())])
    // The locked handlers end while the first host cannot commit.
    yield* Effect.all([Effect.sleep(850), mayCommit.close, Effect.sleep(100), castToAll("Put", "b"), settle])
    yield* second.whileAsleep(Effect.all([mayCommit.open, settle, trimNotifications]))
    yield* Effect.delay(assertAllHave(["a", "b"]), 500)
  })

  race("a host handles the messages of servers that return from a host that could not handle them", function*() {
    const fixed = makeShelf()
    fixed.control.isFixed = true
    const server = yield* fixed.host({ maxActions: 1 })
    yield* Effect.all([castToAll("Put", "a"), settle, server.call("Ship"), castToAll("Put", "crash")])
    yield* Effect.scoped(Effect.andThen(inTenant(yield* otherTenantLayer)(host()), Effect.sleep(1_500)))
    yield* Effect.delay(assertAllHave(["a", "crash"]), 100)
  })
})

race("a batch that conflicts after the tenant was paused leaves its messages until the tenant resumes", function*() {
  yield* put("a")
  yield* overtake(host(), Effect.all([transact(Admin.tenants.pause()), put("b"), settle]), "header")
  assert.isUndefined(yield* texts)
  yield* transact(Admin.tenants.resume())
  assert.deepStrictEqual(yield* texts, ["a", "b"])
})
