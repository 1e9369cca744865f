import { Context, Effect, Latch, Layer, Schema, type Scope, Stream } from "effect"
import { DgenServer, Jobs, SqliteBackend, Tenant } from "effect-dgen"
import { DgenPromise } from "effect-dgen/promise"
import { DgenTest } from "effect-dgen/testing"
import { AsyncLocalStorage } from "node:async_hooks"
import { mkdtempSync, rmSync } from "node:fs"
import { tmpdir } from "node:os"
import { join } from "node:path"
import { expect, it, onTestFinished, vi } from "vitest"

const Version = Context.Service<string>("Version")

/** Stands for one evaluation of the application's module. */
const evaluate = (
  version: string,
  log: Array<string> = [],
  before: Effect.Effect<unknown, string, Scope.Scope> = Effect.void
) => {
  const record = (event: string) => Effect.sync(() => log.push(`${event} ${version}`))
  const open = Effect.acquireRelease(Effect.as(record("open"), version), () => record("close"))
  const dgen = DgenPromise.shared(
    "test",
    Layer.merge(Layer.effect(Version, Effect.andThen(before, open)), DgenTest.layer())
  )
  onTestFinished(dgen.dispose)
  return dgen
}

it("a reload lets pending operations end, and closes the old layer before it opens the new one for all copies", async () => {
  const log: Array<string> = []
  const old = evaluate("1", log)
  expect(log).toEqual([])
  const pending = old.run(Effect.andThen(Effect.yieldNow, Version))
  const edited = evaluate("2", log)
  expect(await Promise.all([pending, old.run(Version), edited.run(Version)])).toEqual(["1", "2", "2"])
  await old.dispose()
  expect(log).toEqual(["open 1", "close 1", "open 2", "close 2"])
  await expect(edited.run(Version)).rejects.toMatchObject({ _tag: "Interrupted", disposed: true })
})

it("in production, a further copy uses the running layer", async () => {
  vi.stubEnv("NODE_ENV", "production")
  onTestFinished(() => void vi.unstubAllEnvs())
  expect([await evaluate("1").run(Version), await evaluate("2").run(Version)]).toEqual(["1", "1"])
})

it("a shared runtime builds a failed layer again, outside the context of the request", async () => {
  const user = new AsyncLocalStorage<string>()
  const seen: Array<unknown> = []
  const dgen = evaluate(
    "1",
    [],
    Effect.suspend(() => seen.push(user.getStore()) === 1 ? Effect.fail("down") : Effect.void)
  )
  await expect(dgen.run(Version)).rejects.toBe("down")
  expect(await user.run("ada", () => dgen.run(Effect.sync(() => user.getStore())))).toBe("ada")
  expect(seen).toEqual([undefined, undefined])
})

it("an abort ends the wait for a shared layer, but not its build", async () => {
  const [ready, controller] = [Latch.makeUnsafe(), new AbortController()]
  const dgen = evaluate("1", [], ready.await)
  const aborted = dgen.run(Version, { signal: controller.signal })
  controller.abort("gone")
  await expect(aborted).rejects.toBe("gone")
  ready.openUnsafe()
  expect(await dgen.run(Version)).toBe("1")
})

it("a reload ends an open iterator with Interrupted", async () => {
  const versions = evaluate("1").iterate(Stream.concat(Stream.fromEffect(Version), Stream.never))
  const iterator = versions[Symbol.asyncIterator]()
  expect((await iterator.next()).value).toBe("1")
  await evaluate("2").run(Version)
  await expect(iterator.next()).rejects.toMatchObject({ _tag: "Interrupted" })
})

it("a module that is evaluated during a disposal gets a new runtime, which opens after the old one has closed", async () => {
  const log: Array<string> = []
  const old = evaluate("1", log, Effect.addFinalizer(() => Effect.map(Effect.sleep(1), () => log.push("closed"))))
  await old.run(Version)
  void old.dispose()
  void evaluate("unused", log).dispose()
  expect([await evaluate("2", log).run(Version), await evaluate("3", log).run(Version)]).toEqual(["2", "3"])
  expect(log).toEqual(["open 1", "close 1", "closed", "open 2", "close 2", "open 3"])
})

it("a reload interrupts a build that never ends, whose waiting operations then run the new code", async () => {
  const waiting = evaluate("1", [], Effect.never).run(Version)
  expect(await Promise.all([waiting, evaluate("2").run(Version)])).toEqual(["2", "2"])
})

it("a disposal interrupts a build that never ends", async () => {
  const started = Latch.makeUnsafe()
  const dgen = evaluate("1", [], Effect.andThen(started.open, Effect.never))
  const waiting = dgen.run(Version).catch((error) => error)
  await Effect.runPromise(started.await)
  await dgen.dispose()
  expect(await waiting).toMatchObject({ _tag: "Interrupted", disposed: true })
})

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.call({ payload: Schema.Int, success: Schema.Int }) }
}) {}

const CounterHost = Counter.layerHost(Counter.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: (amount, count) => DgenServer.reply(count + amount, count + amount) }
}))

const Additions = Jobs.make("additions", { data: Schema.Int })

it("a job handler that calls the runtime during a reload ends, and its call applies once", async () => {
  const directory = mkdtempSync(join(tmpdir(), "dgen-reload-"))
  onTestFinished(() => rmSync(directory, { recursive: true }))
  const [started, edited] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
  const add = (amount: number): Promise<number> => dgen.client(Counter, { tuid: ["sum"] }).call("Add", amount)
  const Worker = Additions.layerWorker(({ data }) =>
    started.open.pipe(
      Effect.andThen(edited.await),
      Effect.andThen(Effect.promise(() => add(data))),
      Effect.map(Jobs.finalData)
    )
  )
  const App = Layer.merge(CounterHost, Worker).pipe(
    Layer.provideMerge(Tenant.layer(["test"])),
    Layer.provide(SqliteBackend.layer({ filename: join(directory, "store.db") }))
  )
  const dgen = DgenPromise.shared("test", App)
  onTestFinished(dgen.dispose)
  await dgen.jobs(Additions).add("first", 1)
  await Effect.runPromise(started.await)
  DgenPromise.shared("test", App)
  edited.openUnsafe()
  expect((await dgen.jobs(Additions).awaitEnd("first")).state).toBe("finished")
  expect(await add(0)).toBe(1)
})

it("a disposal waits for a replaced layer that is still closing", async () => {
  const log: Array<string> = []
  const released = Latch.makeUnsafe()
  const closeLate = Effect.andThen(released.await, Effect.map(Effect.sleep(50), () => log.push("closed")))
  await evaluate("1", log, Effect.addFinalizer(() => closeLate)).run(Version)
  const edited = evaluate("2", log, Effect.addFinalizer(() => released.open))
  await edited.run(Version)
  await edited.dispose()
  expect(log).toEqual(["open 1", "close 1", "open 2", "close 2", "closed"])
})

it("a layer that fails beside the closing one is built again after that has closed", async () => {
  const refused = Latch.makeUnsafe()
  let isBound = false
  const bind = Effect.acquireRelease(
    Effect.suspend(() =>
      isBound ? Effect.andThen(refused.open, Effect.fail("in use")) : Effect.sync(() => isBound = true)
    ),
    () => Effect.map(refused.await, () => isBound = false)
  )
  await evaluate("1", [], bind).run(Version)
  expect(await evaluate("2", [], bind).run(Version)).toBe("2")
})
