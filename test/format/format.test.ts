/**
 * The stored format: `tenant.txt` holds the rows that `scenario.ts` wrote. After an intended change of the format or the
 * scenario, write the file again with `WRITE_FORMAT=1 npm test -- test/format`.
 */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger, Random, Stream } from "effect"
import { Admin, Backend, Tenant, Tuple } from "effect-dgen"
import { Simulation } from "effect-dgen/testing"
import { KeyValueStore } from "effect/persistence"
import * as fs from "node:fs"
import { overwrite } from "../suites/server/support.ts"
import * as Dump from "./dump.ts"
import * as Scenario from "./scenario.ts"

const FILE = new URL("tenant.txt", import.meta.url)
const { PATH } = Scenario

/** Runs a program on virtual time and without jitter, so that the stored times do not depend on other transactions. */
const simulate = <A, E>(program: Effect.Effect<A, E, Backend.Backend>) =>
  Simulation.run(
    { seed: 1 },
    () => Effect.provideService(program, Random.Random, { nextDoubleUnsafe: () => 0.5, nextIntUnsafe: () => 0 })
  ).pipe(
    Effect.map(({ value }) => value),
    Effect.provide(Logger.layer([]))
  )

const writeScenario = Effect.gen(function*() {
  const backend = { ...yield* Backend.Backend, processId: Uint8Array.from(Dump.PROCESS_ID) }
  yield* backend.advanceVersion!(BigInt(Dump.FIRST_VERSION))
  const prefix = yield* backend.directory.open(PATH)
  const readRows = Effect.acquireUseRelease(
    backend.begin,
    (driver) => driver.getRange(prefix, Tuple.strinc(prefix), { limit: 10_000, reverse: false }),
    (driver) => Effect.sync(() => driver.close())
  )
  const rows = yield* Effect.andThen(Scenario.scenario, readRows).pipe(
    Effect.scoped,
    Effect.provide(Layer.provideMerge(Tenant.layer(PATH), Layer.succeed(Backend.Backend, backend)))
  )
  return Dump.format(prefix, rows)
})

/** Runs a program in a tenant that has the committed rows. */
const inLoadedTenant = <A, E>(program: Effect.Effect<A, E, Tenant.Tenant>) =>
  simulate(Effect.gen(function*() {
    const backend = yield* Backend.Backend
    yield* backend.advanceVersion!(BigInt(Dump.FIRST_VERSION * 2))
    const rows = Dump.parse(yield* backend.directory.open(PATH), fs.readFileSync(FILE, "latin1"))
    yield* overwrite(rows.map((row) => ({ op: "set", ...row })))
    yield* Effect.sleep("5 minutes")
    return yield* Effect.provide(program, Tenant.layer(PATH))
  }))

const assertConsistent = Effect.suspend(() =>
  Effect.map(Stream.runCollect(Admin.tenants.check()), (findings) => assert.deepStrictEqual(findings, []))
)

it.live("every feature writes the keys and bytes of the committed tenant", () =>
  Effect.map(simulate(writeScenario), (dump) => {
    if (process.env.WRITE_FORMAT !== undefined) fs.writeFileSync(FILE, dump)
    assert.deepStrictEqual(Dump.normalize(dump), Dump.normalize(fs.readFileSync(FILE, "latin1")))
  }))

it.live("the consistency check reports how many servers, rows of definitions and rows of jobs it has checked", () =>
  inLoadedTenant(Effect.gen(function*() {
    const reports: Array<Admin.CheckProgress> = []
    yield* Stream.runDrain(Admin.tenants.check({ onProgress: (progress) => void reports.push(progress) }))
    const count = (keys: RegExp) => fs.readFileSync(FILE, "latin1").match(keys)!.length
    assert.deepStrictEqual(reports.at(-1), {
      servers: new Set(fs.readFileSync(FILE, "latin1").match(/^%15%01%02s%00.*?%05.*?(%00|%01)%00%02/gm)).size,
      definitions: count(/^%15%01%02[ade]%00/gm),
      jobs: count(/^%15%01%02j%00/gm)
    })
  })))

it.live("the committed tenant is consistent, and a new process finishes its work", () =>
  inLoadedTenant(Effect.scoped(Effect.gen(function*() {
    yield* assertConsistent
    const [emails, jobs] = [[], []] as [Array<string>, Array<string>]
    const record = (list: Array<string>, text: string) => Effect.sync(() => void list.push(text.slice(0, 8)))
    yield* Layer.build(Layer.mergeAll(
      Scenario.orderHost((subject) => record(emails, subject)),
      Scenario.Emails.layerWorker(({ data }) => record(jobs, data)),
      Scenario.Reports.layerWorker(({ data }) => record(jobs, data))
    ))
    const counter = yield* Scenario.Counter.start(Scenario.counterBehaviour, { tuid: ["views", 1] })
    yield* Effect.gen(function*() {
      yield* Effect.sleep("62 minutes")
      assert.strictEqual(yield* Scenario.Checkout.execute({ n: 2 }), 20)
      assert.strictEqual(yield* (yield* Scenario.openQueue).take(Effect.succeed), 42)
      assert.strictEqual(yield* (yield* KeyValueStore.KeyValueStore).get("greeting"), "hello")
    }).pipe(Effect.provide([Scenario.workflowWorkers, Scenario.stores]))

    const ada = yield* Scenario.order("ada")
    assert.strictEqual(yield* counter.state, 3)
    assert.deepStrictEqual((yield* ada.state)?.lines, ["tea", "large ended", "reminder"])
    assert.strictEqual(yield* ada.call("Echo", 100_000, { idempotencyKey: "long" }), Scenario.LARGE)
    assert.deepStrictEqual(emails, ["receipt", "survey", "xxxxxxxx"])
    assert.sameMembers(jobs, ["xxxxxxxx", "summary", "hello", "hello", "again", "second", "third"])
    yield* assertConsistent
  }))))
