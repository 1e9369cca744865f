/** Tests the workers of `effect-dgen/promise`, whose handlers are async functions. */
import { Context, Duration, Effect, Layer, Logger, ManagedRuntime, Schedule, Schema } from "effect"
import { Admin, Backend, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { DgenPromise } from "effect-dgen/promise"
import { AsyncLocalStorage } from "node:async_hooks"
import { once } from "node:events"
import { setTimeout } from "node:timers/promises"
import { expect, it, onTestFinished } from "vitest"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { Desk, makeApplication } from "../../store/tenant/everyWork.ts"
import { newerState } from "../../support/newerVersion.ts"

const Mails = Jobs.make("mails", { data: Schema.String, maxAttempts: 1 })
const Receipts = Jobs.make("receipts", { data: Schema.String })

/** Returns a tenant layer whose store outlives it, and a runtime that can look at the store afterwards. */
const setUp = async () => {
  const store = ManagedRuntime.make(MemoryBackend.layer)
  const backend = Layer.succeed(Backend.Backend, await store.runPromise(Backend.Backend))
  const layer = Layer.merge(Layer.provide(Tenant.layer(["app"]), backend), Logger.layer([]))
  const dgen = await DgenPromise.make(layer)
  onTestFinished(() => dgen.dispose().then(store.dispose))
  return { layer, dgen, mails: dgen.jobs(Mails) }
}

const aborted = async (signal: AbortSignal) => void (signal.aborted || await once(signal, "abort"))

const gate = () => Promise.withResolvers<void>()

it("an async handler reads its parents, reports progress and returns a result, and sees no request", async () => {
  const { dgen, mails } = await setUp()
  const request = new AsyncLocalStorage<string>()
  const receipts = dgen.jobs(Receipts)
  await mails.work(async ({ data }) => Jobs.finalData(data.toUpperCase()))
  await request.run("ada", () =>
    receipts.work(async ({ id }, { parents, results, update, updateProgress }) => {
      const [[parent], [result]] = [await parents(), await results(Mails)]
      await update(`${parent!.state} ${result!.state === "finished" && result!.data}`)
      await updateProgress((text) => `${text}!`)
      return Jobs.finalData(`${await receipts.getData(id)} ${request.getStore()}`)
    }))
  await mails.add(1, "hello")
  await receipts.add(1, "", { dependsOn: [{ job: Mails, id: 1 }] })
  expect(await receipts.awaitEnd(1)).toMatchObject({ state: "finished", data: "finished HELLO! undefined" })
})

it("the retry schedule receives a thrown error itself, and the job stores its message, stack and cause", async () => {
  const { dgen } = await setUp()
  const thrown = new RangeError("mailbox is full", { cause: new Error("status 552") })
  const inputs = new Set<unknown>()
  const retry = Schedule.tap(Schedule.recurs(1), ({ input }) => Effect.sync(() => inputs.add(input)))
  const mails = dgen.jobs(Jobs.make("mails", { data: Schema.String, retry }))
  await mails.work(() => {
    throw thrown
  })
  await mails.add(1, "hello")
  await mails.awaitEnd(1)
  expect([inputs.size, inputs.has(thrown)]).toEqual([1, true])
  const [job] = (await mails.list()).items
  expect(job).toMatchObject({ state: "dead", attempts: 2 })
  expect(job!.error).toMatch(/^RangeError: mailbox is full\n.*work\.test\.ts[^]*status 552/)
})

it("a cancelled async handler can save its progress, and its job is cancelled if it throws and finished if it returns", async () => {
  const { mails } = await setUp()
  const reasons: Array<unknown> = []
  let started = gate()
  await mails.work(async ({ id }, { signal, update }) => {
    started.resolve()
    await aborted(signal)
    reasons.push(signal.reason)
    await update("checkpoint")
    if (id === "throws") signal.throwIfAborted()
  })
  for (const [id, state, isCancelled] of [["throws", "dead", true], ["returns", "finished", undefined]] as const) {
    started = gate()
    await Promise.all([mails.add(id, "hello"), started.promise])
    expect(await mails.cancel(id)).toBe("running")
    const end = await mails.awaitEnd(id)
    expect([end.state, end.isCancelled, end.data]).toEqual([state, isCancelled, "checkpoint"])
  }
  expect(reasons).toEqual([expect.any(Jobs.Cancelled), expect.any(Jobs.Cancelled)])
})

it("the requests of a handler are not rejected while new requests are", async () => {
  const { dgen, mails } = await setUp()
  const { waitingRequests } = await dgen.run(CurrentTenant)
  for (let bytes = 2 ** 40; bytes >= 1;) {
    const endWait = waitingRequests.begin(Context.empty(), bytes)
    if (endWait === undefined) bytes /= 2
    else onTestFinished(() => endWait("started"))
  }
  const pause = Effect.sleep(1)
  const countRejected = async () => {
    const results = await Promise.allSettled(Array.from({ length: 2_000 }, () => dgen.transact(pause)))
    return results.filter(({ status }) => status === "rejected").length
  }
  await mails.work(async () => Jobs.finalData(`${await countRejected()} ${await countRejected()}`))
  await mails.add(1, "hello")
  expect(await mails.awaitEnd(1)).toMatchObject({ state: "finished", data: "0 0" })
  expect(await countRejected()).toBeGreaterThan(0)
})

type App = Layer.Layer<Tenant.Tenant, unknown>

const OPENERS = {
  "dispose": async (layer: App) => {
    const dgen = await DgenPromise.make(layer)
    return [dgen, dgen.dispose] as const
  },
  "the disposal of a ManagedRuntime": async (layer: App) => {
    const runtime = ManagedRuntime.make(layer)
    return [await DgenPromise.make(runtime), runtime.dispose] as const
  },
  "the disposal of a shared runtime": async (layer: App) => {
    const dgen = DgenPromise.shared("work", layer)
    return [dgen, dgen.dispose] as const
  }
}

it.each(Object.entries(OPENERS))("during %s, handlers use the runtime and finish their jobs", async (_, open) => {
  const { dgen: observer, layer } = await setUp()
  const [dgen, dispose] = await open(layer)
  const workers = [Mails, Receipts].map((type) => ({ jobs: dgen.jobs(type), started: gate(), stopping: gate() }))
  for (const { jobs, started, stopping } of workers) {
    await jobs.work(async (_, { stopSignal, update }) => {
      started.resolve()
      await aborted(stopSignal)
      stopping.resolve()
      // Workers that stopped in turn would wait here forever.
      await Promise.all(workers.map(({ stopping }) => stopping.promise))
      await expect(jobs.work(async () => {})).rejects.toMatchObject({ _tag: "Interrupted" })
      await update("saved")
      await jobs.add(2, "next")
    }, { shutdownGrace: "1 hour" })
    await jobs.add(1, "first")
    await started.promise
  }
  await dispose()
  for (const type of [Mails, Receipts]) {
    expect((await observer.jobs(type).list()).items).toMatchObject([
      { state: "finished", data: { success: "saved" } },
      { state: "pending", attempts: 0 }
    ])
  }
  await expect(dgen.jobs(Mails).counts()).rejects.toMatchObject({ _tag: "Interrupted" })
})

it("stop and a later dispose both wait for the running handler", async () => {
  const { layer, mails: observed } = await setUp()
  const dgen = await DgenPromise.make(layer)
  const [mails, started, mayEnd] = [dgen.jobs(Mails), gate(), gate()]
  const worker = await mails.work(async () => {
    started.resolve()
    await mayEnd.promise
    return Jobs.finalData(`${await mails.getData(1)} sent`)
  }, { shutdownGrace: "1 hour" })
  await mails.add(1, "first")
  await started.promise
  const ends = [worker.stop(), worker.stop(), dgen.dispose()].map((end) => end.then(() => observed.getData(1)))
  await observed.add(2, "second")
  mayEnd.resolve()
  expect(await Promise.all(ends)).toEqual(["first sent", "first sent", "first sent"])
  expect(await observed.getState(2)).toBe("pending")
})

it("after the grace, an aborted handler can still save its progress, and its job keeps its attempt", async () => {
  const { mails } = await setUp()
  const [started, controller] = [gate(), new AbortController()]
  const worker = await mails.work(async (_, { signal, update }) => {
    started.resolve()
    await aborted(signal)
    await mails.counts()
    await update("half")
    signal.throwIfAborted()
  }, { shutdownGrace: 0, signal: controller.signal })
  await mails.add(1, "none")
  await started.promise
  controller.abort()
  await worker.stop()
  expect((await mails.list()).items).toMatchObject([{ state: "pending", attempts: 0, data: { success: "half" } }])
})

it("a handler that throws the reason of its stopSignal keeps its only attempt", async () => {
  const { mails } = await setUp()
  const started = gate()
  const worker = await mails.work(async (_, { stopSignal }) => {
    started.resolve()
    await setTimeout(3_600_000, undefined, { signal: stopSignal })
  }, { shutdownGrace: "1 hour" })
  await mails.add(1, "first")
  await started.promise
  await worker.stop()
  expect((await mails.list()).items).toMatchObject([{ state: "pending", attempts: 0 }])
})

it("an async handler overrides the retry schedule by throwing, and is not repeated for a result of another type", async () => {
  const receipts = (await setUp()).dgen.jobs(Jobs.make("receipts", { data: Schema.String, retry: Schedule.forever }))
  await receipts.work(async ({ attempt, id }) => {
    if (attempt === 1) throw new Jobs.RetryAfter({ delay: 1 })
    if (id === 1) throw new Jobs.PermanentFailure({ cause: new Error("no such customer") })
    return { messageId: 7 } as any
  })
  await receipts.addAll([{ id: 1, data: "" }, { id: 2, data: "" }])
  await Promise.all([receipts.awaitEnd(1), receipts.awaitEnd(2)])
  expect((await receipts.list()).items).toMatchObject([
    { state: "dead", attempts: 2, error: expect.stringContaining("no such customer") },
    { state: "finished", attempts: 2, error: expect.stringContaining("succeeded") }
  ])
})

it("an async handler that throws RetryAfter, or awaits a read of a newer state, waits for at least that minute", async () => {
  const { dgen } = await setUp()
  const receipts = dgen.jobs(Receipts)
  const start = Date.now()
  await receipts.work(async ({ id }) => {
    if (id === 1) throw new Jobs.RetryAfter({ delay: "1 minute" })
    await dgen.run(id === 2 ? Effect.fail(newerState) : Effect.die(newerState))
  })
  await receipts.addAll([1, 2, 3].map((id) => ({ id, data: "" })))
  const waiting = async () =>
    (await receipts.list()).items.filter(({ scheduledAt }) => scheduledAt.epochMilliseconds >= start + 60_000)
  await expect.poll(waiting, { timeout: 5_000 }).toHaveLength(3)
})

it("a PermanentFailure that is made like any other error ends the job, and keeps its reason", async () => {
  const receipts = (await setUp()).dgen.jobs(Receipts)
  const reason = "no such customer"
  const inputs: Array<any> = [reason, new Error(reason), new Error(reason, { cause: 404 }), { message: reason }]
  await receipts.work(async ({ id }) => {
    throw new Jobs.PermanentFailure(inputs[id as number])
  })
  await receipts.addAll(inputs.map((_, id) => ({ id, data: "" })))
  await Promise.all(inputs.map((_, id) => receipts.awaitEnd(id)))
  const dead = { state: "dead", attempts: 1, error: expect.stringContaining(`not retried: ${reason}`) }
  expect((await receipts.list()).items).toMatchObject(inputs.map(() => dead))
})

it("a RetryAfter takes a bare delay, and explains a header's text that it cannot use", () => {
  for (const delay of [5_000, "5 seconds", Duration.seconds(5), { seconds: 5 }]) {
    expect(new Jobs.RetryAfter(delay as any).message).toContain("after 5000 ms")
  }
  expect(new Jobs.RetryAfter({ delay: "120" as any }).message).toMatch(/"120".*ignored.*\{ seconds: 30 \}/)
  expect(new Jobs.RetryAfter({ cause: "status 429" } as any).message).toMatch(/undefined.*status 429/)
})

it("a handler that ignores its signal does not block a stop, and cannot change its job afterwards", async () => {
  const { mails } = await setUp()
  const [started, mayEnd, late] = [gate(), gate(), gate()]
  const worker = await mails.work(async (_, { update }) => {
    started.resolve()
    await mayEnd.promise
    late.resolve(update("late"))
    await late.promise
  }, { shutdownGrace: 0 })
  await mails.add(1, "first")
  await started.promise
  await worker.stop()
  mayEnd.resolve()
  await expect(late.promise).rejects.toBeInstanceOf(Jobs.Halt)
  expect((await mails.list()).items).toMatchObject([{ state: "pending", attempts: 0, data: { success: "first" } }])
})

it("removing a job aborts its handler, and frees its slot even if the handler never ends", async () => {
  const { mails } = await setUp()
  const started = Promise.withResolvers<AbortSignal>()
  await mails.work(async ({ id }, { signal }) => {
    started.resolve(signal)
    if (id === 1) await gate().promise
  })
  await mails.add(1, "hangs")
  const signal = await started.promise
  await mails.remove(1)
  await mails.add(2, "runs")
  expect([(await mails.awaitEnd(2)).state, signal.aborted]).toEqual(["finished", true])
})

it("a promise client adds all jobs of a list or none", async () => {
  const { mails } = await setUp()
  const [a, b] = [{ id: "a", data: "first" }, { id: "b", data: "second" }]
  await expect(mails.addAll([a, b, a])).rejects.toBeInstanceOf(Jobs.JobExists)
  const options = { ifExists: "ignore", signal: new AbortController().signal } as const
  expect(await mails.addAll([a, b, a].values(), options)).toEqual(["added", "added", "ignored"])
})

it("a promise client pauses a job type and one of its keys", async () => {
  const { dgen, mails } = await setUp()
  const options = { signal: new AbortController().signal }
  await mails.work(async () => {})
  await mails.pause(options)
  await mails.setLimits({ concurrencyKey: "acme", maxRunning: 3, pausedUntil: "2100-01-01T00:00:00Z" }, options)
  await mails.add(1, "waits", { concurrencyKey: "acme" })
  await mails.add(2, "runs")
  await dgen.runUntilIdle()
  expect([await mails.isPaused(options), await mails.getState(2)]).toEqual([true, "pending"])
  await mails.resume(options)
  await mails.awaitEnd(2)
  expect([await mails.isPaused(), await mails.getState(1)]).toEqual([false, "pending"])
  await mails.setLimits({ maxRunning: 7 })
  const limits = [mails.getLimits("acme", options), mails.getLimits(undefined, options), mails.getLimits()]
  expect((await Promise.all(limits)).map(({ maxRunning }) => maxRunning)).toEqual([3, 7, 7])
  await expect(mails.setLimits({ maxRunning: -1 })).rejects.toMatchObject({ option: "maxRunning" })
})

it("work refuses invalid arguments, and does not take an effect for a finished job", async () => {
  const { mails } = await setUp()
  await expect(mails.work("worker.js" as never)).rejects.toThrow("needs an async function")
  await expect(mails.work(async () => {}, { concurrency: 0 })).rejects.toMatchObject({ option: "concurrency" })
  await mails.work(() => Effect.void as never)
  await mails.add(1, "hello")
  await mails.awaitEnd(1)
  expect((await mails.list()).items).toMatchObject([{ state: "dead", error: expect.stringContaining("layerWorker") }])
})

it("an operation without options refuses them, so a pause for one key does not pause the whole type", async () => {
  const { mails } = await setUp()
  await mails.add(1, "hello")
  const options = { concurrencyKey: "acme" } as never
  for (const refused of [() => mails.pause(options), () => mails.counts(options), () => mails.remove(1, options)]) {
    await expect(refused()).rejects.toMatchObject({ _tag: "InvalidOption", option: "concurrencyKey" })
  }
  expect([await mails.isPaused(), await mails.getState(1)]).toEqual([false, "pending"])
})

it("the call of an async handler outlasts a pause, unlike that of a request", async () => {
  const dgen = await DgenPromise.make(Layer.provideMerge(makeApplication(() => {}).host, (await setUp()).layer))
  onTestFinished(() => dgen.dispose())
  const desk = dgen.client(Desk, { tuid: ["desk"] })
  const called = gate()
  let isSettled = false
  await dgen.jobs(Mails).work(async () => {
    await dgen.run(Tenant.transact(Admin.tenants.pause()))
    const call = desk.call("Ask", "call", { timeout: 500 })
    called.resolve()
    await Promise.allSettled([call])
    isSettled = true
  })
  await Promise.all([dgen.jobs(Mails).add(1, ""), called.promise])
  await expect(desk.call("Ask", "call")).rejects.toThrow("the tenant is paused")
  expect(await desk.queueLength()).toBe(0)
  expect(isSettled).toBe(false)
  await dgen.run(Tenant.transact(Admin.tenants.resume()))
  expect(await dgen.jobs(Mails).awaitEnd(1)).toMatchObject({ state: "finished" })
})

it("a job client lists, requeues and removes by prefix, and refuses a filter that would select every job", async () => {
  const { mails } = await setUp()
  const worker = await mails.work(() => Promise.reject(new Error("refused")))
  for (const id of [["acme", 1], ["acme2", 1]]) await mails.add(id, "").then(() => mails.awaitEnd(id))
  await worker.stop()
  for (const filter of [null, [], "", 7, new Set(["acme"]), { prefix: undefined }, { prefx: ["acme"] }]) {
    await expect(mails.removeAll(filter as never)).rejects.toThrow()
  }
  const filter = { prefix: ["acme"], signal: new AbortController().signal }
  expect((await mails.list(filter)).items).toMatchObject([{ id: ["acme", 1] }])
  expect([await mails.requeueAll(filter), await mails.removeAll(filter)]).toEqual([1, 1])
  expect(await mails.counts()).toMatchObject({ pending: 0, dead: 1 })
})
