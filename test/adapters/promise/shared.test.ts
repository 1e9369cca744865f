import { Context, Effect, Latch, Layer, type Scope, Stream } from "effect"
import { DgenPromise } from "effect-dgen/promise"
import { DgenTest } from "effect-dgen/testing"
import { AsyncLocalStorage } from "node:async_hooks"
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
