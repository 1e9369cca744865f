/** A process with a wrong clock, or in a paused tenant, does no work until that ends. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Latch, Layer, type Scope } from "effect"
import { Admin, DgenWorkflow, PostgresBackend, Tenant } from "effect-dgen"
import { spawn } from "node:child_process"
import * as path from "node:path"
import { createInterface } from "node:readline"
import { addWork, Approval, Desk, makeApplication, Tasks, WORK } from "../../store/tenant/everyWork.ts"
import { until } from "../../support/until.ts"
import { dump, restoreDump } from "./dump.ts"
import { temporaryDatabase } from "./sharedServer.ts"
import { freshSchema, server } from "./support.ts"

const { transact } = Tenant
const HOUR = 3_600_000
const YEAR = 365 * 24 * HOUR

const staging = temporaryDatabase()

const startProcess = Effect.fnUntraced(function*(schema: string, offsetMillis: number, url = server.url) {
  const file = path.join(import.meta.dirname, "workGateChild.ts")
  const child = spawn(process.execPath, [file, url, schema, String(offsetMillis)])
  yield* Effect.addFinalizer(() => Effect.sync(() => child.kill("SIGKILL")))
  const lines: Array<string> = []
  for (const stream of [child.stdout, child.stderr]) createInterface(stream).on("line", (line) => lines.push(line))
  const matching = (pattern: RegExp) => lines.filter((line) => pattern.test(line))
  return {
    work: () => matching(/^ran /),
    untilPrinted: (pattern: RegExp, times = 1) => until(Effect.succeed(lines), () => matching(pattern).length >= times),
    untilAllRan: until(Effect.succeed(lines), () => WORK.every((work) => lines.includes(`ran ${work}`))),
    setClock: (millis: number) => child.stdin.write(`${millis}\n`),
    forget: () => lines.splice(0)
  }
})

const test = (
  title: string,
  body: (schema: string) => Generator<Effect.Effect<any, unknown, Tenant.Tenant | Scope.Scope>, void, never>
) =>
  it.live(title, () => {
    const schema = freshSchema()
    const tenant = Layer.provide(Tenant.layer(["gate"]), PostgresBackend.layer({ url: server.url, schema }))
    return Effect.provide(Effect.scoped(Effect.gen(() => body(schema))), tenant)
  })

describe("the work gate with several processes", () => {
  test(
    "a process whose clock jumps a year ahead does no harm, gives up its servers and takes them back",
    function*(schema) {
      const ran: Array<string> = []
      yield* makeApplication((work) => ran.push(work)).start
      const child = yield* startProcess(schema, 0)
      yield* child.untilPrinted(/^ready/)
      const desks = yield* Effect.forEach(Array.from({ length: 24 }, (_, n) => n), (n) => Desk.client({ tuid: [n] }))
      const ask = Effect.forEach(desks, (desk) => desk.call("Ask", "call", { idempotencyKey: "once" }))
      const castAll = (work: string) => Effect.forEach(desks, (desk) => desk.cast("Note", work))
      const replies = yield* ask
      yield* Effect.forEach(desks, (desk) => desk.castLater("Note", "early", { delay: HOUR }))
      yield* desks[0]!.emit("kept")
      yield* transact(Tasks.add("job", "early", { delay: HOUR }))
      yield* transact(DgenWorkflow.startTx(Approval, { name: "early", waitMillis: HOUR }))
      yield* until(castAll("before"), () => child.work().includes("ran before"))
      yield* Tenant.runUntilIdle()

      child.setClock(YEAR)
      yield* child.untilPrinted(/WARN.*365d ahead of the database's/)
      yield* castAll("during")
      yield* until(Effect.succeed(ran), () => ran.filter((work) => work === "during").length >= desks.length)
      yield* child.untilPrinted(/^unready: .*maxClockSkew/, 20)
      assert.notInclude(child.work(), "ran during")

      child.setClock(0)
      yield* child.untilPrinted(/its work continues/)
      yield* until(castAll("after"), () => child.work().includes("ran after"))
      assert.notInclude([...ran, ...child.work()].join(), "early")
      assert.deepStrictEqual(yield* ask, replies)
      assert.lengthOf((yield* transact(Admin.servers.events("Desk", [0]))).items, 1)
    }
  )

  test("a process that starts a year behind waits, and only warns once it is a minute behind", function*(schema) {
    yield* addWork
    const child = yield* startProcess(schema, -YEAR)
    yield* child.untilPrinted(/^unready: .*behind/, 10)
    assert.deepStrictEqual(child.work(), [])
    const unready = Effect.map(
      Admin.tenants.problems(),
      ({ items }) => items.filter(({ _tag }) => _tag === "unreadyProcess")
    )
    yield* until(unready, ([problem]) => problem?.description.includes("its clock") === true)
    child.setClock(-60_000)
    yield* until(unready, (problems) => problems.length === 0)
    yield* Effect.andThen(child.untilPrinted(/1m behind.*Synchronize/), child.untilPrinted(/^ran cast/))
  })

  test("a dump that is restored to another database and paused has no effect until the resume", function*(schema) {
    // This leaves a durable action pending, whose handler has been interrupted.
    const started = Latch.makeUnsafe()
    const host = Layer.provide(
      Desk.layerHost(makeApplication(() => {}).desk, { lockTimeout: HOUR, shutdownGrace: 1 }),
      [
        Desk.layerActions({ Mail: () => Effect.andThen(started.open, Effect.never) }),
        Desk.layerLocked({ Lock: () => Effect.never })
      ]
    )
    yield* (yield* Desk.client({ tuid: ["sender"] })).cast("Send")
    yield* Effect.andThen(Effect.provide(started.await, host), addWork)
    const { url } = staging
    yield* restoreDump(yield* dump(schema), `--dbname=${url}`)
    const copy = yield* Layer.build(Layer.provide(Tenant.layer(["gate"]), PostgresBackend.layer({ url, schema })))
    yield* Effect.provide(transact(Admin.tenants.pause()), copy)

    const child = yield* startProcess(schema, 0, url)
    yield* child.untilPrinted(/^ready/, 10)
    assert.deepStrictEqual(child.work(), [])
    yield* Effect.provide(transact(Admin.tenants.resume()), copy)
    yield* Effect.andThen(child.untilAllRan, child.untilPrinted(/^ran durable action/, 2))
  })

  test("a process that starts on a paused store is ready, and follows a resume and a pause", function*(schema) {
    yield* Effect.andThen(addWork, transact(Admin.tenants.pause()))
    const child = yield* startProcess(schema, 0)
    yield* child.untilPrinted(/^ready/, 10)
    assert.deepStrictEqual(child.work(), [])
    yield* Effect.andThen(transact(Admin.tenants.resume()), child.untilAllRan)

    yield* Effect.andThen(transact(Admin.tenants.pause()), child.untilPrinted(/the tenant is paused/, 2))
    yield* transact(Tasks.add("held", "held"))
    assert.notInclude(child.forget(), "ran held")
    yield* child.untilPrinted(/^ready/, 10)
    assert.notInclude(child.work(), "ran held")
  })
})
