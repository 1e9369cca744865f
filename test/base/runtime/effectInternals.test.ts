/** Checks each assumption about private parts of Effect, and that no other module copies Effect's private names. */
import * as NodeHttpServer from "@effect/platform-node/NodeHttpServer"
import * as NodeSocketServer from "@effect/platform-node/NodeSocketServer"
import { assert, describe, it } from "@effect/vitest"
import {
  Clock,
  Cron,
  Deferred,
  Effect,
  Exit,
  Fiber,
  HashMap,
  Layer,
  Option,
  Redacted,
  Schedule,
  Scheduler,
  Schema,
  Tracer
} from "effect"
import { HttpServerRequest, HttpServerResponse } from "effect/http"
import { HttpApi, HttpApiEndpoint, HttpApiGroup, HttpApiMiddleware, HttpApiSchema, OpenApi } from "effect/http-api"
import { PersistedQueue } from "effect/persistence"
import { Reactivity } from "effect/reactivity"
import { Rpc, RpcClient } from "effect/rpc"
import { SqlClient, type SqlConnection, Statement } from "effect/sql"
import { TestClock } from "effect/testing"
import { Activity, DurableClock, DurableDeferred, DurableQueue, Workflow, WorkflowEngine } from "effect/workflow"
import { IncomingMessage, ServerResponse } from "node:http"
import { Socket } from "node:net"
import * as Internals from "../../../src/internal/base/platform/effectInternals.ts"
import { read, sources } from "../../docs/documents.ts"

it("no other module copies a type id, a context key or a generated name of Effect", () => {
  const commentOrImport = /^\s*(?:\/\*|\*|\/\/)|\bfrom "[^"]+"$/
  const privateName = /["`]~@?effect\/|["`]effect\/|\b(?:DurableQueue|DurableClock|raceAll|Activity\.retry)\\?\//
  const copies = sources.filter((file) => !file.endsWith("/effectInternals.ts")).flatMap((file) =>
    read(file).split(/\r?\n/)
      .filter((line) => privateName.test(line) && !commentOrImport.test(line))
      .map((line) => `${file}: ${line}`)
  )
  assert.deepStrictEqual(copies, [])
})

it("the page on private access lists exactly the exports of effectInternals.ts", () => {
  const exported = read("src/internal/base/platform/effectInternals.ts").match(/(?<=^export \w+ )\w+/gm)!
  const firstCells = read("docs/internals/private-access.md").match(/^\| `[^|]+/gm)!
  assert.sameMembers(firstCells.flatMap((cell) => cell.match(/\w+/g)!), [...exported])
})

describe("fibers and default services", () => {
  it("every fiber without its own clock and tracer has the same default instances", () => {
    const [clock, tracer] = Effect.runSync(Effect.all([Clock.Clock, Tracer.Tracer]))
    assert.strictEqual(clock, Internals.systemClock)
    assert.strictEqual(tracer, Internals.defaultTracer)
  })

  it.effect("a fiber counts its operations since it last yielded", () =>
    Effect.gen(function*() {
      const count = Effect.withFiber((fiber) => Effect.succeed(Internals.opCountOf(fiber)))
      for (let i = 0; i < 100; i++) yield* Effect.sync(() => i)
      assert.isAtLeast(yield* count, 100)
      yield* Effect.yieldNow
      assert.isBelow(yield* count, 100)
    }))

  it("a scheduler can tell the first operation after a wait from the start of a fiber", async () => {
    const log: Array<string> = []
    const scheduler = Object.assign(new Scheduler.MixedScheduler(), {
      shouldYield: (fiber: Parameters<typeof Internals.isResuming>[0]) => {
        if (Internals.isResuming(fiber)) log.push("resuming")
        return false
      }
    })
    const wait = Effect.promise(async () => log.push("waiting"))
    await Effect.runPromise(Effect.map(wait, () => log.push("continued")), { scheduler })
    assert.deepStrictEqual(log, ["waiting", "resuming", "continued"])
  })

  it("a fiber shows the functions with which it will continue, and the effect of such a function can be wrapped", () => {
    const log: Array<string> = []
    const [inner, outer] = ["inner", "outer"].map((name) => () => Effect.sync(() => log.push(name)))
    const observe = Effect.withFiber((fiber) => {
      const continuations = Internals.continuationsOf(fiber)
      assert.deepStrictEqual(continuations.map(({ payload }) => payload), [outer!, inner!])
      Internals.wrapContinuation(continuations[0]!, Effect.tap(() => Effect.sync(() => log.push("wrapper"))))
      return Effect.void
    })
    Effect.runSync(Effect.tap(Effect.tap(observe, inner!), outer!))
    assert.deepStrictEqual(log, ["inner", "outer", "wrapper"])
  })

  it("a fiber shows that it forks for a race or a timeout, and not for anything else", () => {
    const isRace = (run: (probe: Effect.Effect<boolean>) => Effect.Effect<boolean, unknown>) =>
      Effect.runSync(Effect.withFiber((forker) => run(Effect.sync(() => Internals.isStartingRace(forker)))))
    assert.isTrue(isRace((probe) => Effect.race(probe, Effect.never)))
    assert.isTrue(isRace((probe) => Effect.raceFirst(Effect.never, probe)))
    assert.isTrue(isRace(Effect.timeout("1 day")))
    assert.isFalse(isRace((probe) => Effect.flatMap(Effect.forkChild(probe, { startImmediately: true }), Fiber.join)))
    assert.isFalse(isRace((probe) => Effect.zipWith(probe, probe, (a, b) => a || b, { concurrent: true })))
  })

  it("a listener sees the failure that skips a continuation, and does not change it", () => {
    const seen: Array<unknown> = []
    const observe = Effect.withFiber((fiber) => {
      Internals.onSkip(Internals.continuationsOf(fiber)[0]!, (cause) => seen.push(Exit.failCause(cause)))
      return Effect.fail("sold out")
    })
    const exit = Effect.runSyncExit(Effect.tap(observe, () => Effect.void))
    assert.deepStrictEqual([exit, ...seen], [Exit.fail("sold out"), Exit.fail("sold out")])
  })

  it("a running fiber shows an interruption, except in an uninterruptible region", () => {
    const seen: Array<ReadonlyArray<boolean>> = []
    const interruptSelf = Effect.withFiber((fiber) => {
      const before = Internals.isBeingInterrupted(fiber)
      fiber.interruptUnsafe()
      seen.push([before, Internals.isBeingInterrupted(fiber), Internals.hasInterruption(fiber)])
      return Effect.void
    })
    Effect.runFork(interruptSelf)
    Effect.runFork(Effect.uninterruptible(interruptSelf))
    assert.deepStrictEqual(seen, [[false, true, true], [false, false, true]])
  })

  it("a fiber shows that it runs a finalizer for a failure, and other uninterruptible code does not", () => {
    const seen: Array<boolean> = []
    const look = Effect.withFiber((fiber) => Effect.sync(() => void seen.push(Internals.isFinalizingFailure(fiber))))
    const failure = Effect.andThen(look, Effect.fail("no"))
    Effect.runSyncExit(Effect.onError(Effect.acquireUseRelease(look, () => failure, () => look), () => look))
    assert.deepStrictEqual(seen, [false, false, true, true])
  })

  it("under a hook, a fiber shows that it runs a finalizer for a success, and other uninterruptible code does not", () => {
    const seen: Array<boolean> = []
    const look = Effect.withFiber((fiber) => Effect.sync(() => void seen.push(Internals.isFinalizing(fiber))))
    const inScope = Effect.scoped(Effect.andThen(Effect.addFinalizer(() => look), look))
    const code = Effect.all([Effect.ensuring(look, look), inScope, Effect.uninterruptible(Effect.asVoid(look))])
    const context = Internals.notingFinalizers(Internals.evaluatePrimitive)
    Effect.runSync(Effect.withTracer(code, { span: (options) => Internals.defaultTracer.span(options), context }))
    assert.deepStrictEqual(seen, [false, true, false, true, false])
  })

  it("a failure that uninterruptible code has yet to reach does not count as a finalizer", () => {
    let seen: ReadonlyArray<boolean> = []
    const look = Effect.withFiber((fiber) =>
      Effect.sync(() => void (seen = [Internals.mayBeFinalizing(fiber), Internals.isFinalizingFailure(fiber)]))
    )
    Effect.runSyncExit(Effect.uninterruptible(Effect.andThen(look, Effect.fail("no"))))
    assert.deepStrictEqual([Internals.recognizesFinalizers(), seen], [true, [true, false]])
  })

  it.effect("only a fork that has no owner and no waiter is detached", () =>
    Effect.gen(function*() {
      const joined = yield* Effect.forkDetach(Effect.never)
      yield* Effect.forkChild(Fiber.join(joined), { startImmediately: true })
      const detached = yield* Effect.forkDetach(Effect.never)
      const forks = [detached, joined, yield* Effect.forkChild(Effect.never), yield* Effect.forkScoped(Effect.never)]
      assert.deepStrictEqual(forks.map(Internals.isDetached), [true, false, false, false])
      yield* Fiber.interruptAll(forks)
    }))

  it("a promise and a callback take a resume, and a callback that only interrupts its fiber does not", () => {
    const waits = [
      Effect.promise(async () => 1),
      Effect.callback((resume) => resume(Effect.void)),
      Effect.callback(() => {})
    ]
    assert.deepStrictEqual(waits.map(Internals.canResume), [true, true, false])
  })

  it("only Effect.sync shows its function", () => {
    const thunk = () => Effect.void
    assert.deepStrictEqual([Effect.sync(thunk), Effect.suspend(thunk)].map(Internals.thunkOf), [thunk, undefined])
  })

  it("a deferred has a result only when it is complete", () => {
    const deferred = Deferred.makeUnsafe<number>()
    assert.isUndefined(Internals.pollDeferred(deferred))
    Deferred.doneUnsafe(deferred, Exit.succeed(1))
    assert.deepStrictEqual(Internals.pollDeferred(deferred), Exit.succeed(1))
  })
})

it.effect("a TestClock wakes added sleepers in order among its own, and waits for their tasks", () =>
  Effect.gen(function*() {
    const clock = Internals.findTestClock(yield* Clock.Clock)!
    const times: Array<number> = []
    const record = () => void times.push(clock.currentTimeMillisUnsafe())
    yield* Effect.forkChild(Effect.map(Effect.sleep(20), record), { startImmediately: true })
    Internals.addSleeper(clock, 10, record)
    Internals.addSleeper(clock, 30, record)
    const remove = Internals.addSleeper(clock, 25, record)
    remove()
    Internals.addSleeperDueNow(clock, () => Internals.makeSleeperDispatcher(clock).scheduleTask(record, 0))
    yield* TestClock.adjust(100)
    assert.deepStrictEqual(times, [0, 10, 20, 30])
  }))

it("a cron expression needs both the day and the weekday only if one of them is a stepped wildcard", () => {
  const crons = ["0 0 */2 * 1", "0 0 1 * */2", "0 0 1 * 1"].map((text) => Cron.parseUnsafe(text))
  assert.deepStrictEqual(crons.map(Internals.needsDayAndWeekday), [true, true, false])
})

it("Effect's declared types and filters have the expected ids, and an application's types have none", () => {
  const idOf = (schema: Schema.Top) => Internals.declarationId(schema.ast)
  assert.strictEqual(idOf(Schema.HashMap(Schema.String, Schema.Int)), Internals.HASH_MAP_SCHEMA_ID)
  assert.strictEqual(idOf(Schema.Option(Schema.Int)), Internals.OPTION_SCHEMA_ID)
  assert.strictEqual(idOf(Schema.Redacted(Schema.Int)), Internals.REDACTED_SCHEMA_ID)
  assert.strictEqual(idOf(Schema.Uint8Array), Internals.UINT8_ARRAY_SCHEMA_ID)
  const ids = [idOf(Schema.Date), Schema.isInt().annotations?.representation?.id, idOf(Schema.instanceOf(Socket))]
  assert.deepStrictEqual(ids.map(Internals.isSchemaModuleId), [true, true, false])
  assert.deepStrictEqual(ids.map(Internals.isEffectId), [true, true, false])
})

it("reading a Redacted value that is not in this copy's registry throws the expected message", () => {
  const secret = Redacted.make("secret")
  Redacted.wipeUnsafe(secret)
  assert.throws(() => Redacted.value(secret), new RegExp(`^${Internals.UNREADABLE_REDACTED_PREFIX}`))
})

describe("HTTP and RPC", () => {
  it("an HTTP middleware class has the expected type id", () => {
    class Guard extends HttpApiMiddleware.Service<Guard>()("Guard") {}
    assert.isTrue(Internals.HTTP_MIDDLEWARE_TYPE_ID in Guard)
  })

  it("a stream of server-sent events announces its failure in the expected event", () => {
    const endpoint = HttpApiEndpoint.get("feed", "/", { success: HttpApiSchema.StreamSse({ data: Schema.Int }) })
    const document = OpenApi.fromApi(HttpApi.make("api").add(HttpApiGroup.make("group").add(endpoint)))
    assert.include(JSON.stringify(document), `"failureEvent":"${Internals.SSE_FAILURE_EVENT}"`)
  })

  it.effect("an RPC client sees the headers that are provided as RpcHeaders", () =>
    Effect.gen(function*() {
      const headers = yield* Effect.provideService(RpcClient.CurrentHeaders, Internals.RpcHeaders, { user: "ada" })
      assert.strictEqual(headers["user"], "ada")
    }))

  it("the handler of an RPC has the expected context key", () => {
    assert.strictEqual(Rpc.make("Cart.Add").key, Internals.rpcHandlerKey("Cart.Add"))
  })

  it("the handshake of a NodeSocketServer has the expected context key", () => {
    assert.strictEqual<string>(NodeSocketServer.IncomingMessage.key, Internals.SocketServerRequest.key)
  })

  it.live("a request of NodeHttpServer holds Node's response", () =>
    Effect.gen(function*() {
      const seen = yield* Deferred.make<HttpServerRequest.HttpServerRequest>()
      const app = Effect.as(Deferred.into(HttpServerRequest.HttpServerRequest, seen), HttpServerResponse.empty())
      const handle = yield* NodeHttpServer.makeHandler(app, { scope: yield* Effect.scope })
      const request = Object.assign(new IncomingMessage(new Socket()), { method: "GET", url: "/" })
      const response = new ServerResponse(request)
      handle(request, response)
      assert.strictEqual(Internals.nodeResponseOf(yield* Deferred.await(seen)), response)
    }))
})

it.effect("a SQL transaction uses a replaced connection, and still runs its afterCommit callbacks", () =>
  Effect.gen(function*() {
    const connectionNamed = (name: string) => {
      const execute = () => Effect.succeed([{ name }])
      return { execute, executeUnprepared: execute } as unknown as SqlConnection.Connection
    }
    const acquirer = Effect.succeed(connectionNamed("original"))
    const sql = yield* SqlClient.make({
      driver: "test",
      acquirer,
      compiler: Statement.makeCompilerSqlite(),
      spanAttributes: []
    })
    let callbacks = 0
    const rows = yield* sql.withTransaction(Effect.gen(function*() {
      const transaction = Option.getOrThrow(yield* Effect.serviceOption(sql.transactionService))
      Internals.replaceConnection(transaction, connectionNamed("replacement"))
      yield* sql.afterCommit(Effect.sync(() => void callbacks++))
      return yield* sql`SELECT 1`
    }))
    assert.deepStrictEqual([rows, callbacks], [[{ name: "replacement" }], 1])
  }).pipe(Effect.provide(Reactivity.layer)))

describe("workflows", () => {
  const workflow = Workflow.make("Names", { payload: {}, idempotencyKey: () => "only" })

  /** Returns the name of the first deferred or activity for which `step` asks the engine. */
  const firstName = Effect.fnUntraced(function*<A, E, R>(step: Effect.Effect<A, E, R>) {
    const first = yield* Deferred.make<string>()
    const record = ({ name }: { readonly name: string }) => Effect.andThen(Deferred.succeed(first, name), Effect.never)
    const engine = { ...yield* WorkflowEngine.WorkflowEngine, deferredResult: record, activityExecute: record }
    const fiber = yield* step.pipe(
      Effect.provideService(WorkflowEngine.WorkflowEngine, engine),
      Effect.provideService(WorkflowEngine.WorkflowInstance, WorkflowEngine.WorkflowInstance.initial(workflow, "id")),
      Effect.forkChild
    )
    return yield* Effect.raceFirst(Deferred.await(first), Effect.as(Fiber.join(fiber), "no name"))
  })

  const services = Layer.merge(
    WorkflowEngine.layerMemory,
    Layer.provide(PersistedQueue.layer, PersistedQueue.layerStoreMemory)
  )

  it.effect("sleeps, races and retries have names with the expected prefixes", () =>
    Effect.gen(function*() {
      for (const duration of ["1 milli", "1 day"] as const) {
        assert.strictEqual(yield* firstName(DurableClock.sleep({ name: "a", duration })), `${Internals.SLEEP_PREFIX}a`)
      }
      const race = DurableDeferred.raceAll({
        name: "a",
        success: Schema.Void,
        error: Schema.Never,
        effects: [Effect.void]
      })
      assert.strictEqual(yield* firstName(race), `${Internals.RACE_PREFIX}a`)
      const retry = Activity.retry(Effect.fail("failed"), { name: "a", schedule: Schedule.spaced(1) })
      assert.match(yield* firstName(retry), new RegExp(`^${Internals.BACKOFF_PREFIX}a/`))
    }).pipe(Effect.provide(services)))

  it.effect("the deferred of a DurableQueue element is named after its persisted queue and its id", () =>
    Effect.gen(function*() {
      const mails = DurableQueue.make({ name: "mails", payload: {}, idempotencyKey: () => "only" })
      const deferredName = yield* firstName(DurableQueue.process(mails, {}))
      const [, name, id] = new RegExp(`^${Internals.QUEUE_ELEMENT_PATTERN}$`).exec(deferredName)!
      assert.strictEqual(name, `${Internals.DURABLE_QUEUE_PREFIX}mails`)
      const queue = yield* PersistedQueue.make({ name: name!, schema: Schema.Unknown })
      assert.strictEqual(yield* queue.take((_, element) => Effect.succeed(element.id)), id)
    }).pipe(Effect.provide(services)))
})

it("an updated HashMap shares all but a few entries with the original, in nodes of a known structure", () => {
  const { unsharedEntries } = Internals
  const old = HashMap.fromIterable(Array.from({ length: 5_000 }, (_, i) => [`key ${i}`, i] as const))
  assert.deepStrictEqual(unsharedEntries(old, HashMap.set(old, "key 7", -1)), [[["key 7", 7]], [["key 7", -1]]])
  assert.deepStrictEqual(unsharedEntries(HashMap.empty(), HashMap.make(["a", 1])), [[], [["a", 1]]])
})

it("a HashMap still works if it and its nodes are replaced by objects with the same prototypes and fields", () => {
  const values: Array<unknown> = []
  const copy = (part: any): any => {
    if (Array.isArray(part)) return part.map(copy)
    if (typeof part !== "object" || part === null) return part
    if (!Internals.isHashMapPart(part)) return values.push(part) && part
    const fields = Object.entries(part).map(([name, field]) => [name, copy(field)])
    return Object.setPrototypeOf(Object.fromEntries(fields), Object.getPrototypeOf(part))
  }
  const map = HashMap.fromIterable(Array.from({ length: 500 }, (_, i) => [`key ${i}`, { i }] as const))
  assert.deepStrictEqual(HashMap.toEntries(HashMap.remove(copy(map), "none")), HashMap.toEntries(map))
  assert.lengthOf(values, 500)
})
