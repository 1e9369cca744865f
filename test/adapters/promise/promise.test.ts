/** Tests `effect-dgen/promise` as its users call it: from async functions, on the live clock. */
import { Effect, Layer, ManagedRuntime, Schema, Stream } from "effect"
import {
  BackendError,
  DgenClient,
  DgenServer,
  DgenWorkflow,
  DurableMailbox,
  Jobs,
  MemoryBackend,
  Protocol,
  Tenant,
  Transaction
} from "effect-dgen"
import { DgenPromise } from "effect-dgen/promise"
import { DgenTest } from "effect-dgen/testing"
import { DurableDeferred, Workflow } from "effect/workflow"
import { describe, expect, it, onTestFinished } from "vitest"

class TooMuch extends Schema.TaggedError<TooMuch>()("TooMuch", { limit: Schema.Int }) {}
class Unpaid extends Schema.TaggedError<Unpaid>()("Unpaid", {}, { httpApiStatus: 402 }) {}

const Review = Workflow.make("Review", {
  payload: { id: Schema.String },
  success: Schema.String,
  error: Unpaid,
  idempotencyKey: ({ id }) => id
})

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Int,
  events: Schema.String,
  messages: {
    Add: DgenServer.call({ payload: Schema.Int, success: Schema.Int, error: Schema.Union([TooMuch, Unpaid]) }),
    Get: DgenServer.call({ success: Schema.Int }),
    Echo: DgenServer.call({ payload: { signal: Schema.String }, success: Schema.String }),
    Refuse: DgenServer.call({ error: Schema.Literal("no") }),
    Hang: DgenServer.call(),
    Increment: DgenServer.cast(),
    Reviewed: DgenServer.cast({ payload: DgenWorkflow.Ended(Review) })
  }
}) {}

const CounterHost = Counter.layerHost(Counter.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Add: (n, count) =>
      n > 100
        ? Effect.fail(new TooMuch({ limit: 100 }))
        : n < 0
        ? Effect.fail(new Unpaid())
        : DgenServer.reply(count + n, count + n),
    Get: (_, count) => DgenServer.reply(count, count),
    Echo: ({ signal }, count) => DgenServer.reply(signal, count),
    Refuse: () => Effect.fail("no" as const),
    Hang: (_, count) => DgenServer.noReply(count + 1),
    Reviewed: ({ outcome }, count) => DgenServer.noReply(outcome._tag === "Failed" ? -1 : count),
    Increment: (_, count) => DgenServer.noReply(count + 1)
  }
}))

const Emails = Jobs.make("emails", { data: Schema.String })
const Approval = DurableDeferred.make("approval", { success: Schema.String, error: Unpaid })

const App = Layer.mergeAll(
  CounterHost,
  Emails.layerWorker((job) => Effect.succeed(Jobs.finalData(`sent to ${job.data}`))),
  Review.toLayer(() => DurableDeferred.await(Approval))
).pipe(Layer.provideMerge(DgenWorkflow.layer()), Layer.provideMerge(DgenTest.layer()))

const start = async () => {
  const dgen = await DgenPromise.make(App)
  onTestFinished(dgen.dispose)
  return { dgen, counter: dgen.client(Counter, { tuid: ["a"] }) }
}

const rejection = (promise: Promise<unknown>): Promise<any> =>
  promise.then(() => expect.unreachable(), (error) => error)

const first = async <A>(values: AsyncIterable<A>, accept: (value: A) => boolean = () => true) => {
  for await (const value of values) if (accept(value)) return value
}

/** A stream of one value that then waits. `released` resolves when its resources are released. */
const observedStream = () => {
  const { promise: released, resolve } = Promise.withResolvers<void>()
  return { released, stream: Stream.ensuring(Stream.concat(Stream.make(1), Stream.never), Effect.sync(resolve)) }
}

describe("servers", () => {
  it("a promise client has every member of the Effect client, and each takes a signal", async () => {
    const { counter, dgen } = await start()
    const client = await dgen.run(Counter.client({ tuid: ["a"] }))
    expect(Object.keys(counter).sort()).toEqual(Object.keys(client).sort())
    const options = { signal: new AbortController().signal }
    expect(await counter.call("Add", 2, { ...options, idempotencyKey: "k" })).toBe(2)
    expect(await counter.call("Add", 2, { ...options, idempotencyKey: "k" })).toBe(2)
    expect(await counter.result("k", options)).toMatchObject({ _tag: "Done" })
    await counter.cast("Increment", undefined, options)
    await counter.castAll([["Increment"]], options)
    expect(await counter.call("Get", { ...options, timeout: "1 minute" })).toBe(4)
    expect(await counter.call("Echo", { signal: "red" })).toBe("red")
    const id = await counter.castLater("Increment", { ...options, delay: "1 hour" })
    expect(await counter.timers(options)).toMatchObject([{ id }])
    expect(await counter.cancelTimer(id, options)).toBe(true)
    await counter.emit("hello", options)
    expect(await first(counter.events(options))).toMatchObject({ event: "hello" })
    expect([await counter.state(options), await counter.queueLength(), await counter.locked()]).toEqual([4, 0, false])
    expect(await dgen.transact(Counter.list())).toMatchObject({ items: [["a"]] })
    await counter.kill(options)
    expect(await counter.state()).toBeUndefined()
  })

  it("a promise rejects with the error itself, whose HTTP status is the proxy's", async () => {
    const { counter, dgen } = await start()
    const outcome = async (promise: Promise<unknown>) => {
      const error = await rejection(promise)
      return [error._tag, DgenPromise.httpStatus(error)]
    }
    expect(await rejection(counter.call("Add", 101))).toBeInstanceOf(TooMuch)
    expect(await outcome(counter.call("Add", 101))).toEqual(["TooMuch", 409])
    expect(await outcome(counter.call("Add", -1))).toEqual(["Unpaid", 402])
    expect(await outcome(counter.call("Add", "1" as never))).toEqual(["InvalidPayload", 400])
    expect(await outcome(counter.call("Add", 1, { idempotencyKey: "" }))).toEqual(["InvalidOption", 400])
    expect(await outcome(counter.call("Get", { timeout: "soon" as never }))).toEqual(["InvalidOption", 500])
    expect(await outcome(counter.call("Hang", { timeout: 1 }))).toEqual(["CallTimeout", 504])
    expect(await outcome(counter.call("Other" as never))).toEqual(["InvalidOption", 500])
    expect(await rejection(counter.call("Other" as never))).toMatchObject({ option: "tag", tag: "Other" })
    expect(await outcome(dgen.client(Counter, { tuid: 1 as never }).state())).toEqual(["InvalidTuid", 400])
    const tooLong = await rejection(dgen.transact(Transaction.get(["x".repeat(20_000)])))
    expect([tooLong instanceof BackendError.BackendError, DgenPromise.httpStatus(tooLong)]).toEqual([true, 500])
    expect(DgenPromise.httpStatus(await rejection(counter.call("Refuse")), Counter)).toBe(409)
    expect([new Error(), undefined, { _tag: "QueueFull" }].map((e) => DgenPromise.httpStatus(e))).toEqual([
      500,
      500,
      500
    ])
  })

  it("an abort rejects with its reason, does not undo a commit, and prevents an operation that has not begun", async () => {
    const { counter } = await start()
    const controller = new AbortController()
    const { signal } = controller
    const hanging = rejection(counter.call("Hang", { signal, timeout: "1 hour" }))
    await first(counter.changes(), (count) => count === 1)
    controller.abort("gone")
    expect(await hanging).toBe("gone")
    expect(await rejection(counter.cast("Increment", undefined, { signal }))).toBe("gone")
    expect(await rejection(first(counter.changes({ signal })))).toBe("gone")
    expect(await counter.call("Get")).toBe(1)
  })
})

describe("iterators", () => {
  it("an iterator releases its stream on break, and on return while a read is pending", async () => {
    const { dgen } = await start()
    const [broken, returned] = [observedStream(), observedStream()]
    expect(await first(dgen.iterate(broken.stream))).toBe(1)
    const iterator = dgen.iterate(returned.stream)[Symbol.asyncIterator]()
    await iterator.next()
    const pending = iterator.next()
    await iterator.return!()
    expect((await pending).done).toBe(true)
    await Promise.all([broken.released, returned.released])
  })

  it.each([true, false])("an abort and a disposal release an iterator (a read is pending: %s)", async (isReading) => {
    const { dgen } = await start()
    const controller = new AbortController()
    for (
      const [options, stop, expected] of [
        [{ signal: controller.signal }, () => controller.abort("gone"), "gone"],
        [{}, dgen.dispose, new DgenPromise.Interrupted({ disposed: true })]
      ] as const
    ) {
      const { released, stream } = observedStream()
      const iterator = dgen.iterate(stream, options)[Symbol.asyncIterator]()
      await iterator.next()
      const pending = isReading ? rejection(iterator.next()) : undefined
      await stop()
      await released
      expect(await (pending ?? rejection(iterator.next()))).toEqual(expected)
      expect((await iterator.next()).done).toBe(true)
    }
  })

  it("an iterator ends with its stream, and throws the stream's error", async () => {
    const { dgen } = await start()
    expect(await first(dgen.iterate(Stream.make(1, 2)), () => false)).toBeUndefined()
    expect(await rejection(first(dgen.jobs(Emails).changes("none")))).toBeInstanceOf(Jobs.JobNotFound)
  })
})

describe("jobs and workflows", () => {
  it("a promise client adds, awaits and removes jobs", async () => {
    const { dgen } = await start()
    const emails = dgen.jobs(Emails)
    const options = { signal: new AbortController().signal }
    const invalidId = await rejection(emails.add({} as never, "ada"))
    expect([invalidId.option, DgenPromise.httpStatus(invalidId)]).toEqual(["id", 400])
    await emails.add("a", "ada", options)
    await emails.add("b", "bob", { ...options, scheduledAt: "2100-01-01" })
    expect(await dgen.runUntilIdle({ ...options, timeout: "1 minute" })).toEqual(new Date("2100-01-01"))
    expect(await emails.awaitEnd("a", options)).toMatchObject({ state: "finished" })
    expect([await emails.getData("a"), await emails.getState("b", options)]).toEqual(["sent to ada", "pending"])
    expect((await emails.list({ ...options, state: "pending" })).items).toHaveLength(1)
    expect(await emails.counts(options)).toMatchObject({ finished: 1 })
    await emails.remove("b", options)
    const errors = [emails.add("a", "again"), emails.add("c", 1 as never), emails.getData("b")].map(rejection)
    expect((await Promise.all(errors)).map((error) => DgenPromise.httpStatus(error))).toEqual([409, 400, 404])
  })

  it("a promise client starts an execution with a continuation", async () => {
    const { counter, dgen } = await start()
    const onEnd = Counter.continuation("Reviewed", { tuid: ["a"] })
    const executionId = await dgen.workflow(Review).start({ id: "a" }, { onEnd, signal: new AbortController().signal })
    await dgen.workflow(Review).fail(Approval, { executionId, error: new Unpaid() })
    await rejection(dgen.workflow(Review).execute({ id: "a" }))
    expect(await counter.call("Get")).toBe(-1)
  })

  it("poll, interrupt and resume reject with NameNotFound unless the execution exists", async () => {
    const { dgen } = await start()
    const review = dgen.workflow(Review)
    const expectMissing = async (id: string) => {
      for (
        const error of await Promise.all([review.poll(id), review.interrupt(id), review.resume(id)].map(rejection))
      ) {
        expect(error).toMatchObject({ _tag: "NameNotFound", kind: "execution" })
        expect([error.message.includes(id), DgenPromise.httpStatus(error)]).toEqual([true, 404])
      }
    }
    const executionId = await review.executionId({ id: "a" })
    await expectMissing(executionId)
    // An early signal stores rows for the id, but no execution.
    await review.succeed(Approval, { executionId, value: "yes" })
    await expectMissing(executionId)
    await review.execute({ id: "a" })
    await Promise.all([review.interrupt(executionId), review.resume(executionId)])
    await dgen.transact(DgenWorkflow.removeTx(Review, "a"))
    await expectMissing(executionId)
    for (const id of ["", "a", "\ud800", "x".repeat(200_000)]) {
      const errors = await Promise.all([review.poll(id), review.resume(id)].map(rejection))
      expect(errors.map(({ _tag }) => _tag)).toEqual(["NameNotFound", "NameNotFound"])
    }
    expect(await review.poll(await review.start({ id: "b" }, { delay: "1 day" }))).toBeUndefined()
  })

  it("succeed and fail say what became of the signal, and an early one reaches its execution", async () => {
    const review = (await start()).dgen.workflow(Review)
    const approve = (executionId: string) => review.succeed(Approval, { executionId, value: "yes" })
    const refuse = (executionId: string) => review.fail(Approval, { executionId, error: new Unpaid() })
    const early = await review.executionId({ id: "early" })
    expect([await approve(early), await refuse(early)]).toEqual(["storedBeforeStart", "alreadyCompleted"])
    expect(await review.execute({ id: "early" })).toBe("yes")
    expect(await refuse(await review.start({ id: "waiting" }))).toBe("stored")
    const ended = await review.start({ id: "ended" })
    await review.interrupt(ended)
    await rejection(review.execute({ id: "ended" }))
    expect(await approve(ended)).toBe("afterEnd")
  })

  it("send says what became of a mailbox's value, and rejects with a status", async () => {
    const review = (await start()).dgen.workflow(Review)
    const Notes = DurableMailbox.make("notes", { payload: { id: Schema.Int }, idempotencyKey: ({ id }) => `${id}` })
    const send = (id: number) => review.send(Notes, { key: "a", value: { id } })
    const early = await send(1)
    const executionId = await review.start({ id: "a" })
    expect([early, await send(1), await send(2)]).toEqual(["storedBeforeStart", "duplicate", "stored"])
    await review.succeed(Approval, { executionId, value: "yes" })
    await review.execute({ id: "a" })
    const errors = await Promise.all(
      [send(3), send(0.5), review.send(Notes, { value: { id: 4 } } as never)].map(rejection)
    )
    expect(errors.map((error) => [error._tag, DgenPromise.httpStatus(error)])).toEqual([
      ["SendRefused", 409],
      ["SchemaError", 400],
      ["InvalidOption", 400]
    ])
  })

  it("a promise client refuses to signal or start through the engine of another tenant", async () => {
    const Engine = Layer.provide(DgenWorkflow.layer(), Tenant.layer(["first"]))
    const dgen = await DgenPromise.make(
      Layer.provide(Layer.merge(Engine, Tenant.layer(["second"])), MemoryBackend.layer)
    )
    onTestFinished(dgen.dispose)
    const review = dgen.workflow(Review)
    const executionId = await review.executionId({ id: "a" })
    await expect(review.succeed(Approval, { executionId, value: "yes" })).rejects.toThrow("was built with the tenant")
    await expect(review.start({ id: "a" }, { priority: 1 })).rejects.toThrow("was built with the tenant")
  })

  it("a promise client starts, completes and interrupts workflow executions", async () => {
    const review = (await start()).dgen.workflow(Review)
    const executionId = await review.start({ id: "a" })
    expect(await review.executionId({ id: "a" })).toBe(executionId)
    const own = { workflowName: Review._tag, executionId, deferredName: Approval.name }
    const edited = [{ workflowName: "Payout" }, { deferredName: "payout" }, { executionId: "a" }].map((edit) =>
      new DurableDeferred.TokenParsed({ ...own, ...edit }).asToken
    )
    await Promise.all([...edited, "malformed"].map(async (token) => {
      const error = await review.succeed(Approval, { token, value: "forged" }).catch((error: unknown) => error)
      expect(error).toMatchObject({ _tag: "InvalidOption", option: "token" })
      expect(DgenPromise.httpStatus(error)).toBe(400)
    }))
    await review.succeed(Approval, { executionId, value: "yes" })
    expect(await review.execute({ id: "a" })).toBe("yes")
    expect(await review.poll(executionId)).toMatchObject({ _tag: "Complete", exit: { value: "yes" } })
    const token = DurableDeferred.tokenFromExecutionId(Approval, {
      workflow: Review,
      executionId: await review.start({ id: "b" })
    })
    await review.fail(Approval, { token, error: new Unpaid() })
    expect(DgenPromise.httpStatus(await rejection(review.execute({ id: "b" })))).toBe(402)
    const byKey = await rejection(review.interrupt("c"))
    expect([byKey._tag, DgenPromise.httpStatus(byKey)]).toEqual(["InvalidOption", 400])
    await review.interrupt(await review.start({ id: "c" }))
    expect(await rejection(review.execute({ id: "c" }))).toEqual(new DgenPromise.Interrupted({ disposed: false }))
    const invalid = await rejection(review.start({ id: 1 as never }))
    expect([invalid._tag, DgenPromise.httpStatus(invalid)]).toEqual(["SchemaError", 400])
  })
})

describe("the runtime", () => {
  it("disposal ends pending operations, closes the layer and refuses later operations", async () => {
    let isClosed = false
    const Closing = Layer.effectDiscard(Effect.addFinalizer(() => Effect.sync(() => isClosed = true)))
    const dgen = await DgenPromise.make(ManagedRuntime.make(Layer.merge(App, Closing)))
    const counter = dgen.client(Counter, { tuid: ["a"] })
    const hanging = rejection(counter.call("Hang", { timeout: "1 hour" }))
    await dgen[Symbol.asyncDispose]()
    const disposed = new DgenPromise.Interrupted({ disposed: true })
    expect([await hanging, await rejection(counter.state()), isClosed]).toEqual([disposed, disposed, true])
  })

  it("a protocol has a promise client through DgenClient.make", async () => {
    const { dgen } = await start()
    const protocol = Protocol.make("Counter", { messages: { Get: Protocol.call({ success: Schema.Int }) } })
    expect(() => dgen.client(protocol as never, ...[] as never)).toThrow("DgenClient.make(protocol, options)")
    const Sender = DgenClient.make(protocol, { hosted: true, state: Schema.Int })
    expect(await dgen.client(Sender, { tuid: ["a"] }).call("Get", { signal: new AbortController().signal })).toBe(0)
  })

  it("bad input is refused with a message that says what is expected", async () => {
    const { counter, dgen } = await start()
    const Store = Tenant.layer(["a"]).pipe(Layer.provide(MemoryBackend.layer))
    await expect(DgenPromise.make({} as never)).rejects.toThrow("needs a Layer or a ManagedRuntime")
    await expect(DgenPromise.make(Layer.empty as never)).rejects.toThrow("provides no tenant")
    await expect(DgenPromise.make(Layer.merge(Store, Layer.effectDiscard(new Unpaid())))).rejects.toBeInstanceOf(Unpaid)
    expect(() => dgen.client(Emails as never, ...[] as never)).toThrow("needs a class that extends DgenServer.Service")
    expect(() => dgen.jobs(Counter as never)).toThrow("needs the result of Jobs.make")
    expect(() => dgen.workflow(Emails as never)).toThrow("needs the result of Workflow.make")
    await expect(counter.state({ signal: "x" as never })).rejects.toThrow(`"signal" must be an AbortSignal`)
    await expect(counter.state(AbortSignal.abort() as never)).rejects.toThrow("must be given as { signal }")
    await expect(counter.call("Add", 1, 5 as never)).rejects.toThrow(`"options" must be an object`)
    await expect(dgen.workflow(Review).succeed(Approval, {} as never)).rejects.toThrow("a token or an executionId")
    const plain: DgenPromise.Runtime = await DgenPromise.make(Layer.provideMerge(CounterHost, Store))
    onTestFinished(plain.dispose)
    // @ts-expect-error The layer has no engine.
    expect(() => plain.workflow(Review)).toThrow("Add DgenWorkflow.layer()")
  })
})
