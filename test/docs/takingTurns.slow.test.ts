/** Runs the listings of docs/how-to/taking-turns.md. */
import { assert, it } from "@effect/vitest"
import { Array, Clock, Effect, Layer, Logger } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { byTier } from "../support/tier.ts"
import { importCode } from "./importCode.ts"
import { programSource } from "./programs.ts"

const { Deploy, deployWithinTwoHours, hosting, Hotfix, Release, workers } = await importCode(
  "taking-turns",
  `${programSource("turns")}
  export const workers = [DeployWorker, ReleaseWorker, HotfixWorker, DeadlineWorker]
  export { Deploy, deployWithinTwoHours, hosting, Hotfix, Release }`
)

/** `installs` has the hour, the environment and the version of each deployment. */
const test = (
  title: string,
  steps: (installs: Array<string>) => Generator<Effect.Effect<unknown, unknown, any>, void>
) =>
  it.effect(title, () => {
    const installs: Array<string> = []
    hosting.install = (env: string, version: string) =>
      Effect.map(
        Clock.currentTimeMillis,
        (now) => void installs.push(`${Math.floor(now / 3_600_000)} ${env} ${version}`)
      )
    const App = Layer.mergeAll(...workers as [Layer.Layer<never>]).pipe(
      Layer.provideMerge(DgenWorkflow.layer()),
      Layer.provideMerge(DgenTest.layer()),
      Layer.provideMerge(Logger.layer([]))
    )
    return Effect.provide(Effect.gen(() => steps(installs)), App) as Effect.Effect<void, unknown>
  })

const get = (version: string) => Tenant.transact(Admin.workflows.get("Deploy", `production/${version}`))

test("deployments run one at a time in their order, however many wait", function*(installs) {
  // The full size is above the number of a worker's slots.
  const versions = Array.makeBy(byTier({ quick: 5, full: 250 }), String)
  yield* Tenant.transact(
    Effect.forEach(
      versions,
      (version) => DgenWorkflow.startTx(Deploy, { env: "production", version }) as Effect.Effect<unknown>
    )
  )
  yield* TestClock.adjust(`${versions.length} hours`)
  assert.deepStrictEqual(installs, versions.map((version) => `${version} production ${version}`))
})

test("a deployment that waits beside a live worker has no problem under a TestClock", function*() {
  for (const version of "ab") yield* Deploy.execute({ env: "production", version }, { discard: true })
  yield* TestClock.adjust("50 minutes")
  const { problem, queued } = yield* get("b")
  assert.deepStrictEqual([queued?.kind, problem], ["place", undefined])
})

test("a release and a hotfix take turns in production, and only there", function*(installs) {
  yield* Effect.andThen(Release.execute({ version: "a" }, { discard: true }), TestClock.adjust("30 minutes"))
  yield* Effect.andThen(Hotfix.execute({ version: "b" }, { discard: true }), TestClock.adjust("59 minutes"))
  assert.deepStrictEqual(installs, ["0 staging a", "0 production b"])
  yield* TestClock.adjust("2 minutes")
  assert.strictEqual(installs[2], "1 production a")
})

test(
  "a deadline interrupts a deployment that still waits, and not one that has begun or was removed",
  function*(installs) {
    yield* Effect.andThen(deployWithinTwoHours("production", "a"), TestClock.adjust("30 minutes"))
    for (const version of "bcde") yield* deployWithinTwoHours("production", version)
    yield* Tenant.transact(Admin.workflows.remove("Deploy", "production/e", { force: true }))
    yield* TestClock.adjust("5 hours")
    assert.deepStrictEqual(installs, ["0 production a", "1 production b", "2 production c"])
    assert.deepStrictEqual([(yield* get("c")).status, (yield* get("d")).status], ["succeeded", "interrupted"])
    const { items } = yield* Tenant.transact(Admin.jobs.list("deadlines", { state: "finished" }))
    assert.lengthOf(items, 5)
  }
)
