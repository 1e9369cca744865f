/** Tests calls that run in a process on which their server is not placed. */
import { assert, describe } from "@effect/vitest"
import { Array, Effect, Exit, Fiber, Latch, Layer, Schema, Scope, Stream } from "effect"
import { Admin, type Backend, type BackendError, DgenClient, DgenServer, Tenant } from "effect-dgen"
import { QueueItems } from "../../../src/internal/queue/layout.ts"
import { NotificationLog } from "../../../src/internal/queue/notificationLog.ts"
import { ReadyMarkers } from "../../../src/internal/queue/readyIndex.ts"
import { EventSpace } from "../../../src/internal/server/features/events/layout.ts"
import { Members, Membership } from "../../../src/internal/server/hosting/membership.ts"
import { WaitingMarkers } from "../../../src/internal/server/storage/layout/layout.ts"
import { Replies, Roles } from "../../../src/internal/store/keys/processTables.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { commitWith } from "../../support/commits.ts"
import { idle } from "../../support/idle.ts"
import { inTable } from "../../support/matchers.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { virtualOnly } from "../../support/suiteTime.ts"
import { until, untilTrue } from "../../support/until.ts"
import { type BackendHooks, captureLogs, conflict, inTenant, interceptedTenant, makeTests } from "../support.ts"
import { serverRows } from "./accounts.ts"
import { type Hooks, makeNotebooks, MAX_QUEUE_LENGTH, Notebook } from "./notebooks.ts"

interface ProcessOptions extends Hooks {
  readonly version?: 1 | 2
  readonly hooks?: BackendHooks
}

const fork = <A, E>(effect: Effect.Effect<A, E>) => Effect.forkChild(effect, { startImmediately: true })

const long = { timeout: "1 minute" } as const

/** Starts a process with `layerHost` or `layerInline`. */
const start = Effect.fnUntraced(function*(role: "host" | "guest", options: ProcessOptions = {}, name: string = role) {
  const { Book, layerHost, layerInline } = makeNotebooks(name, options.version, options)
  const context = yield* interceptedTenant(options.hooks ?? {})
  const scope = yield* Scope.fork(yield* Scope.Scope)
  const layer: Layer.Layer<never, unknown, Tenant.Tenant> = role === "host" ? layerHost() : layerInline
  yield* inTenant(context)(Layer.buildWithScope(layer, scope))
  const open = (id: string | number = "a") => inTenant(context)(Book.client({ tuid: [id] }))
  return { book: yield* open(), context, open, stop: Scope.close(scope, Exit.void) }
})

/** Starts the hosts "0" and "1", and waits until they know each other. */
const startTwoHosts = Effect.fnUntraced(function*(optionsOf: (name: string) => ProcessOptions = () => ({})) {
  const hosts = [yield* start("host", optionsOf("0"), "0"), yield* start("host", optionsOf("1"), "1")]
  for (const { context } of hosts) {
    const membership = Membership.of(yield* inTenant(context)(CurrentTenant))
    yield* untilTrue(() => membership.liveHosts("Notebook").hostIds.length === 2)
  }
  return hosts
})

/** Starts and stops a host, which publishes its state version. */
const publish = (version: 1 | 2 = 1) => Effect.flatMap(start("host", { version }), ({ stop }) => stop)

type Book = Effect.Success<ReturnType<typeof start>>["book"]

const linesOf = (book: Book) => Effect.map(book.state, (state) => state?.lines ?? [])

const untilQueued = (book: Book, count: number) => until(book.queueLength, (length) => length === count)

/** Returns hooks that run `effect` before the first `count` commits that write a state. */
const beforeStateWrites = (count: number, effect: Effect.Effect<void, BackendError.BackendError>): BackendHooks => {
  const writesState = commitWith("header")
  return { before: (request) => writesState(request) && count-- > 0 ? effect : Effect.void }
}

storeSuite((name, backend) => {
  const test = makeTests(backend, "guests")

  describe(`${name}: guests`, () => {
    test(
      "a guest's call takes one commit, with no queue row, ready marker or reply row, and needs no running host",
      Effect.gen(function*() {
        yield* publish()
        const commits: Array<Backend.CommitRequest> = []
        const { book } = yield* start("guest", { hooks: { after: (it) => Effect.sync(() => void commits.push(it)) } })
        for (const line of ["1", "2", "3"]) assert.strictEqual(yield* book.call("Add", line), "guest")
        assert.strictEqual(commits.filter(commitWith("Notebook")).length, 3)
        const keys = commits.flatMap(({ mutations }) => mutations.flatMap((write) => "key" in write ? [write.key] : []))
        for (const table of [QueueItems, ReadyMarkers, Replies, WaitingMarkers, NotificationLog, Roles, Members]) {
          assert.isFalse(keys.some(inTable(table)), table.name.join())
        }
        assert.deepStrictEqual(yield* linesOf(book), ["1", "2", "3"])
      })
    )

    test(
      "each of two hosts runs its own calls, and sees the commits of the other",
      Effect.gen(function*() {
        const hosts = yield* startTwoHosts()
        // The runs are long enough for speculative reads.
        const callers = [0, 1, 0, 1].flatMap((index) => Array.replicate(index, 12))
        for (const [line, index] of callers.entries()) {
          assert.strictEqual(yield* hosts[index]!.book.call("Add", `${line}`), `${index}`)
        }
        assert.deepStrictEqual(yield* linesOf(hosts[0]!.book), callers.map((_, line) => `${line}`))
      })
    )

    test(
      "a guest's call does not overtake an earlier cast",
      Effect.gen(function*() {
        yield* publish()
        const { book } = yield* start("guest")
        for (let count = 0; count < 12; count++) yield* book.call("Add", "inline")
        yield* book.cast("Note", "cast")
        const call = yield* Effect.forkChild(book.call("Add", "call", long))
        yield* untilQueued(book, 2)
        yield* start("host")
        assert.strictEqual(yield* Fiber.join(call), "host")
        assert.deepStrictEqual((yield* linesOf(book)).slice(-2), ["cast", "call"])
        assert.strictEqual(yield* book.call("Add", "later"), "guest")
      })
    )

    test(
      "a guest leaves a burst of calls to the host, in order",
      Effect.gen(function*() {
        yield* start("host")
        const [reached, gate] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
        const { book } = yield* start("guest", {
          hooks: beforeStateWrites(1, Effect.andThen(reached.open, gate.await))
        })
        const lines = Array.makeBy(MAX_QUEUE_LENGTH, String)
        const calls = yield* Effect.forEach(lines, (line) => Effect.tap(fork(book.call("Add", line)), reached.await))
        yield* gate.open
        assert.deepStrictEqual<ReadonlyArray<string>>(
          yield* Fiber.joinAll(calls),
          lines.map((line) => line === "0" ? "guest" : "host")
        )
        assert.deepStrictEqual(yield* linesOf(book), lines)
      })
    )

    virtualOnly(test)(
      "after a conflict a guest enqueues the call, and makes no attempt for a short time",
      Effect.gen(function*() {
        yield* start("host")
        const runs: Array<string> = []
        const hooks = beforeStateWrites(1, Effect.fail(conflict))
        const { book } = yield* start("guest", { hooks, onRun: (line) => runs.push(line) })
        const calls = Effect.forEach(["1", "2"], (line) => book.call("Add", line))
        assert.deepStrictEqual(yield* calls, ["host", "host"])
        yield* Effect.sleep("300 millis")
        assert.strictEqual(yield* book.call("Add", "3"), "guest")
        assert.deepStrictEqual([runs, yield* linesOf(book)], [["1", "3"], ["1", "2", "3"]])
      })
    )

    test(
      "a crash in a guest is not logged and is no delivery attempt",
      Effect.gen(function*() {
        yield* publish()
        const logs = captureLogs()
        const onRun = () => assert.fail("a bug in the guest's handler")
        const { book } = yield* Effect.provide(start("guest", { onRun }), logs.layer)
        const call = yield* Effect.forkChild(Effect.provide(book.call("Add", "1", long), logs.layer))
        yield* untilQueued(book, 1)
        assert.strictEqual((yield* Tenant.transact(Admin.servers.get("Notebook", ["a"]))).attempts, 0)
        yield* start("host")
        assert.strictEqual(yield* Fiber.join(call), "host")
        assert.deepStrictEqual(logs.lines, [])
      })
    )

    test(
      "a guest's call that conflicts is subject to maxQueueLength",
      Effect.gen(function*() {
        yield* publish()
        const other = yield* Notebook.client({ tuid: ["a"] })
        const fill = Effect.orDie(other.castAll(Array.replicate(["Note", "cast"] as const, MAX_QUEUE_LENGTH)))
        const { book } = yield* start("guest", { hooks: beforeStateWrites(1, Effect.andThen(fill, conflict)) })
        assert.strictEqual((yield* Effect.flip(book.call("Add", "1")))._tag, "QueueFull")
        assert.deepStrictEqual([yield* book.queueLength, yield* linesOf(book)], [MAX_QUEUE_LENGTH, []])
      })
    )

    test(
      "a guest leaves a large state to the host",
      Effect.gen(function*() {
        yield* start("host")
        const { book } = yield* start("guest")
        assert.strictEqual(yield* book.call("Add", "x".repeat(150_000)), "guest")
        for (const it of [book, (yield* start("guest")).book]) assert.strictEqual(yield* it.call("Add", "1"), "host")
        assert.strictEqual(yield* book.call("Close", ""), "host")
        assert.strictEqual(yield* book.call("Add", "1"), "guest")
      })
    )

    test(
      "a guest runs only states of its own version, and creates only those of a published version",
      Effect.gen(function*() {
        const [old, next] = [yield* start("guest", {}, "old guest"), yield* start("guest", { version: 2 }, "new guest")]
        const add = (guest: typeof old, id: string) => Effect.flatMap(guest.open(id), (it) => it.call("Add", "", long))
        const first = yield* Effect.forkChild(add(old, "a"))
        yield* untilQueued(old.book, 1)
        const oldHost = yield* start("host", {}, "old host")
        assert.strictEqual(yield* Fiber.join(first), "old host")
        const addAll = (...calls: Array<[typeof old, string]>) => Effect.forEach(calls, (call) => add(...call))
        assert.deepStrictEqual(yield* addAll([next, "a"], [next, "b"], [old, "c"]), [
          "old host",
          "old host",
          "old guest"
        ])
        yield* oldHost.stop
        const newHost = yield* start("host", { version: 2 }, "new host")
        assert.deepStrictEqual(
          yield* addAll([next, "a"], [next, "a"], [old, "a"], [old, "b"], [next, "d"], [old, "e"]),
          ["new host", "new guest", "new host", "old guest", "new guest", "old guest"]
        )
        yield* newHost.stop
        yield* start("host", {}, "rolled back")
        assert.strictEqual(yield* add(next, "f"), "rolled back")
      })
    )

    for (const [tag, suffix] of [["Remind", "due"], ["Repeat", "again"], ["Mail", "sent"]] as const) {
      test(
        `the hosts do the later work of a guest's call, whether they run or start later (${tag})`,
        Effect.gen(function*() {
          yield* publish()
          const { book, open } = yield* start("guest")
          const untilDone = (it: Book) => until(linesOf(it), (lines) => lines.join() === `1,1 ${suffix}`)
          assert.strictEqual(yield* book.call(tag, "1"), "guest")
          yield* Effect.sleep("300 millis")
          assert.deepStrictEqual(yield* linesOf(book), ["1"])
          yield* start("host")
          yield* untilDone(book)
          const other = yield* open("b")
          assert.strictEqual(yield* other.call(tag, "1"), "guest")
          yield* Effect.timeout(untilDone(other), "10 seconds")
        })
      )
    }

    test(
      "guests and hosts share idempotency keys",
      Effect.gen(function*() {
        const processes = [yield* start("host"), yield* start("guest"), yield* start("guest", {}, "other")]
        for (const [index, first] of ["host", "guest", "other"].entries()) {
          for (const { book } of Array.rotate(processes, -index)) {
            assert.strictEqual(yield* book.call("Add", first, { idempotencyKey: first }), first)
          }
        }
        assert.deepStrictEqual(yield* linesOf(processes[0]!.book), ["host", "guest", "other"])
      })
    )

    test(
      "a subscriber and a deferred caller in other processes see a guest's commit",
      Effect.gen(function*() {
        yield* publish()
        const [waiter, { book }] = [yield* start("guest"), yield* start("guest")]
        const seen: Array<number | undefined> = []
        yield* Effect.forkChild(Stream.runForEach(
          (yield* Notebook.client({ tuid: ["a"] })).changes,
          (state) => Effect.sync(() => seen.push(state?.waiters.length))
        ))
        const waiting = yield* Effect.forkChild(waiter.book.call("Wait", "", long))
        yield* untilTrue(() => seen.at(-1) === 1)
        yield* waiter.stop
        yield* book.call("Release", "released")
        assert.strictEqual(yield* Fiber.join(waiting), "released")
        yield* untilTrue(() => seen.at(-1) === 0)
      })
    )

    test(
      "a server that a guest terminates leaves no row",
      Effect.gen(function*() {
        yield* publish()
        const { book } = yield* start("guest")
        for (const tag of ["Postpone", "Close"] as const) assert.strictEqual(yield* book.call(tag, ""), "guest")
        assert.deepStrictEqual((yield* serverRows).filter(([area]) => area !== "e"), [])
      })
    )

    test(
      "closing layerInline waits for the call that is committing, and leaves the others to the host",
      Effect.gen(function*() {
        yield* start("host")
        const [reached, gate] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
        const hooks = beforeStateWrites(1, Effect.andThen(reached.open, gate.await))
        const { book, stop } = yield* start("guest", { hooks })
        const first = yield* fork(book.call("Add", "1"))
        yield* reached.await
        const [second, stopping] = [yield* fork(book.call("Add", "2")), yield* fork(stop)]
        assert.isUndefined(stopping.pollUnsafe())
        yield* Effect.andThen(gate.open, Fiber.join(stopping))
        assert.deepStrictEqual(yield* Fiber.joinAll([first, second]), ["guest", "host"])
        assert.strictEqual(yield* book.call("Add", "3"), "host")
        assert.deepStrictEqual(yield* linesOf(book), ["1", "2", "3"])
      })
    )

    test(
      "layerInline rejects a definition that is not hosted",
      Effect.gen(function*() {
        class Local extends DgenServer.Service<Local>()("Local", {
          hosted: false as true,
          state: Schema.Int,
          messages: {}
        }) {}
        const layer = Local.layerInline(Local.behaviour({ init: Effect.succeed(0), handlers: {} }))
        assert.include((yield* Effect.flip(Layer.build(layer))).message, "hosted")
      })
    )
  })

  describe(`${name}: guests and side effects`, () => {
    const recordIn = (list: Array<string>, prefix = "") => (line: string) =>
      Effect.sync(() => void list.push(prefix + line))

    test(
      "a guest commits nothing of a call whose handler requests an ordinary action, not even the new server",
      Effect.gen(function*() {
        yield* publish()
        const [runs, announced]: [Array<string>, Array<string>] = [[], []]
        const logs = captureLogs()
        const { book } = yield* Effect.provide(start("guest", { onRun: (line) => runs.push(line) }), logs.layer)
        const shout = Effect.provide(book.call("Shout", "1", { ...long, idempotencyKey: "k" }), logs.layer)
        const call = yield* Effect.forkChild(shout)
        yield* untilQueued(book, 1)
        assert.deepStrictEqual([runs, yield* book.state, (yield* book.result("k"))._tag], [["1"], undefined, "Unknown"])
        assert.isEmpty((yield* serverRows).filter(inTable(EventSpace)))
        assert.strictEqual((yield* Tenant.transact(Admin.servers.get("Notebook", ["a"]))).attempts, 0)

        yield* start("host", { sideEffect: recordIn(announced) })
        assert.strictEqual(yield* Fiber.join(call), "host")
        yield* untilQueued(book, 0)
        assert.strictEqual(yield* shout, "host")
        yield* idle
        assert.deepStrictEqual(
          [runs, announced, yield* linesOf(book), logs.lines],
          [["1"], ["1"], ["1", "1 again"], []]
        )
      })
    )

    test(
      "the calls that share a guest's attempt with one that requests an action go to the host, once and in order",
      Effect.gen(function*() {
        yield* start("host")
        const [reached, gate] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
        const runs: Array<string> = []
        const hooks = beforeStateWrites(1, Effect.andThen(reached.open, gate.await))
        const { book } = yield* start("guest", { hooks, onRun: (line) => runs.push(line) })
        const first = yield* Effect.tap(fork(book.call("Add", "1")), reached.await)
        const batch = yield* Effect.forEach(
          [["Add", "2"], ["Shout", "3"], ["Add", "4"]] as const,
          ([tag, line]) => fork(book.call(tag, line, { idempotencyKey: line }))
        )
        yield* gate.open
        assert.deepStrictEqual(yield* Fiber.joinAll([first, ...batch]), ["guest", "host", "host", "host"])
        assert.includeMembers(runs, ["2", "3"])
        yield* untilQueued(book, 0)
        assert.deepStrictEqual(yield* linesOf(book), ["1", "2", "3", "4", "3 again"])
      })
    )

    test(
      "a deferred reply of a guest's discarded attempt is not sent",
      Effect.gen(function*() {
        yield* start("host")
        const { book } = yield* start("guest")
        const waiting = yield* Effect.forkChild(book.call("Wait", "", long))
        yield* until(book.state, (state) => state?.waiters.length === 1)
        yield* book.call("Shout", "1")
        assert.strictEqual(yield* Fiber.join(waiting), "host")
      })
    )

    test(
      "a host leaves the actions and locks of another host's server to that host, and runs the other calls",
      Effect.gen(function*() {
        const effects: Array<string> = []
        const hosts = yield* startTwoHosts((name) => ({
          announces: (line) => line === "loud",
          sideEffect: recordIn(effects, `${name} `)
        }))
        const owner = yield* (yield* Notebook.client({ tuid: ["a"] })).call("Release", "")
        const other = hosts[1 - Number(owner)]!
        const call = (tag: "Add" | "Shout" | "Hold", line: string) =>
          Effect.andThen(untilQueued(other.book, 0), Effect.map(other.book.call(tag, line), (by) => by === owner))
        const byOwner = {
          plain: yield* call("Add", "plain"),
          withAction: yield* call("Shout", "loud"),
          withLock: yield* call("Hold", "held"),
          mayLock: yield* call("Hold", ""),
          withoutAction: yield* call("Shout", "quiet")
        }
        assert.deepStrictEqual(byOwner, {
          plain: false,
          withAction: true,
          withLock: true,
          mayLock: true,
          withoutAction: false
        })
        assert.deepStrictEqual(effects, [`${owner} loud`, `${owner} held`])
      })
    )

    test(
      "a guest's call waits for a lock, although the queue is empty",
      Effect.gen(function*() {
        const gate = Latch.makeUnsafe()
        yield* start("host", { sideEffect: () => gate.await })
        const runs: Array<string> = []
        const { book } = yield* start("guest", { onRun: (line) => runs.push(line) })
        yield* fork(book.call("Hold", "held", long))
        yield* until(book.locked, (isLocked) => isLocked)
        const call = yield* fork(book.call("Add", "later", long))
        // The length includes the message that holds the lock.
        yield* Effect.andThen(untilQueued(book, 2), gate.open)
        assert.deepStrictEqual([yield* Fiber.join(call), runs, yield* linesOf(book)], ["host", [], ["held", "later"]])
      })
    )

    test(
      "a guest's call does not wait for an earlier message's ordinary action, but does for a message behind it",
      Effect.gen(function*() {
        const [reached, gate] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
        yield* start("host", { sideEffect: () => Effect.andThen(reached.open, gate.await) })
        const { book } = yield* start("guest")
        yield* Effect.andThen(book.call("Tell", "1"), reached.await)
        assert.strictEqual(yield* book.call("Add", "2"), "guest")
        yield* book.cast("Note", "3")
        const call = yield* fork(book.call("Add", "4", long))
        yield* Effect.andThen(untilQueued(book, 2), gate.open)
        assert.deepStrictEqual([yield* Fiber.join(call), yield* linesOf(book)], ["host", ["1", "2", "3", "4"]])
      })
    )

    test(
      "a guest passes on a message that only its client's protocol has",
      Effect.gen(function*() {
        yield* publish()
        const { book, context } = yield* start("guest")
        const Newer = DgenClient.make("Notebook", {
          hosted: true,
          state: Schema.Int,
          messages: { New: DgenServer.call() }
        })
        const newer = yield* inTenant(context)(Newer.client({ tuid: ["a"] }))
        yield* fork(newer.call("New", undefined, long))
        yield* untilQueued(book, 1)
      })
    )
  })
})
