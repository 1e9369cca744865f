/**
 * Rehearses the deployment of a release with the same format (decision 33). A patched copy of the library joins a process
 * of this release, replaces it, and is rolled back, while every process sends traffic.
 */
import { assert, it } from "@effect/vitest"
import { Effect, Stream } from "effect"
import { Admin, Tenant, Tuple } from "effect-dgen"
import { fork } from "node:child_process"
import { once } from "node:events"
import * as path from "node:path"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { run, server } from "../../backend/postgres/support.ts"
import { rowsUnder } from "../../server/support.ts"
import { isOutdated } from "../../support/patches.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { until, untilTrue } from "../../support/until.ts"
import { run as runCli } from "../../tools/cli/run.ts"
import * as App from "./application.ts"
import { CALLS, MARK, NEXT_RELEASE } from "./nextRelease.ts"
import type { Kind, Report } from "./traffic.ts"

const KINDS: ReadonlyArray<Kind> = ["call", "job", "workflow", "transaction"]

const idsOf = (reports: ReadonlyArray<Report>, what: Report[0]) =>
  reports.filter(([other]) => other === what).map(([, id]) => id)

/** Creates a process, which loads its release and then waits for `start`. */
const prepare = Effect.fnUntraced(function*(name: string, store: string) {
  // The patches apply to the sources, and not to the bundle.
  const env = name === "next" ? { ...process.env, EFFECT_DGEN_TEST_BUNDLE: undefined } : process.env
  const child = fork(path.join(import.meta.dirname, "child.ts"), [name, store], { env })
  const closed = once(child, "close")
  yield* Effect.addFinalizer(() => Effect.promise(() => (child.kill("SIGKILL"), closed)))
  const reports: Array<Report> = []
  child.on("message", (report: Report) => reports.push(report))
  const stop = Effect.promise(async () => {
    child.send("stop", () => {})
    assert.deepStrictEqual([(await closed)[0], idsOf(reports, "end")], [0, [name]], `the process "${name}" failed`)
  })
  const assertRunning = () => assert.isNull(child.exitCode ?? child.signalCode, `the process "${name}" failed`)
  return { reports, start: Effect.sync(() => child.send("start")), stop, assertRunning }
})

/** Waits until each process has completed another request of each kind on every ledger. */
const progress = (...children: Array<Effect.Success<ReturnType<typeof prepare>>>) =>
  Effect.forEach(children, ({ reports }) => {
    const before = reports.length
    return untilTrue(() => {
      for (const child of children) child.assertRunning()
      return KINDS.every((kind) => idsOf(reports.slice(before), kind).length >= App.LEDGERS)
    })
  })

/** Asserts that the work which the next release has left has its fields and rows. */
const assertAdditions = Effect.gen(function*() {
  const { prefix } = yield* CurrentTenant
  const id = yield* App.Order.executionId({ id: "held order", ledger: 0 })
  const archive = ["s", "Archive", ["Archive"]]
  const places = [
    [...archive, "header"],
    [...archive, "item"],
    ["j", "held", "job", "held job"],
    ["f", "Order", "state", id],
    ["added"],
    [...archive, "added"],
    ["f", "Order", "history", id, "added"]
  ]
  for (const place of places) {
    const rows = yield* rowsUnder(Tuple.pack([1, ...place], prefix))
    assert.deepStrictEqual(rows.map(({ value }) => Buffer.from(value).includes(MARK)), [true], JSON.stringify(place))
  }
})

const finishHeldWork = Effect.gen(function*() {
  const archive = yield* App.startArchive
  yield* archive.call("Enter", "rolled back", { timeout: App.LONG })
  assert.deepStrictEqual(yield* archive.state, ["handled", "queued", "rolled back"])
  yield* Tenant.transact(Effect.all([App.HeldTasks.resume, App.approve("held order")]))
})

const readLedgers = Effect.map(
  Effect.forEach(
    [...Array(App.LEDGERS).keys()],
    (n) => Effect.flatMap(App.Ledger.client({ tuid: [n] }), (ledger) => ledger.state)
  ),
  (states) => states.flatMap((entries) => entries ?? [])
)

const countCallsOfNewBody = Effect.map(
  run(`SELECT last_value::int - (NOT is_called)::int AS calls FROM ${CALLS}`),
  ([{ calls }]) => calls as number
)

const rehearse = (store: string) =>
  Effect.gen(function*() {
    const isPostgres = App.isPostgres(store)
    if (isPostgres) yield* run(`CREATE SEQUENCE ${CALLS}; CREATE TABLE payments (id text)`)
    yield* Tenant.transact(App.HeldTasks.pause)

    const first = yield* prepare("first", store)
    const next = yield* prepare("next", store)
    const rolledBack = yield* prepare("rolled back", store)
    yield* Effect.andThen(first.start, progress(first))
    if (isPostgres) assert.strictEqual(yield* countCallsOfNewBody, 0)
    yield* Effect.andThen(next.start, progress(next, first))
    yield* Effect.andThen(first.stop, progress(next))
    yield* Effect.andThen(rolledBack.start, progress(rolledBack, next))
    yield* next.stop

    // From here on, only this release runs.
    const callsBefore = isPostgres ? yield* countCallsOfNewBody : 0
    yield* assertAdditions
    yield* Effect.scoped(finishHeldWork)
    yield* progress(rolledBack)
    const heldEntries = ["held job", "held order placed", "held order approved"]
    yield* until(readLedgers, (entries) => heldEntries.every((entry) => entries.includes(entry)))
    yield* rolledBack.stop
    if (isPostgres) assert.isAbove(yield* countCallsOfNewBody, callsBefore)

    const reports = [first, next, rolledBack].flatMap(({ reports }) => reports)
    const [calls, jobs, workflows, transactions] = KINDS.map((kind) => idsOf(reports, kind))
    const steps = workflows!.flatMap((id) => [`${id} placed`, `${id} approved`])
    assert.deepStrictEqual(
      (yield* readLedgers).sort(),
      [...calls!, ...jobs!, ...steps, ...transactions!, ...heldEntries].sort()
    )
    assert.deepStrictEqual(idsOf(reports, "handler").sort(), [...jobs!, "held job"].sort())
    if (isPostgres) {
      assert.deepStrictEqual((yield* run("SELECT id FROM payments")).map(({ id }) => id).sort(), transactions!.sort())
    }
    const findings = yield* Stream.runCollect(Admin.tenants.check())
    assert.deepStrictEqual(findings.filter(({ kind, problem }) => kind !== "unknown" || !problem.includes("added")), [])
    const output = yield* runCli(["tenants", "check", "--store", store, "--tenant", App.TENANT], { write: () => true })
    assert.include(output, "no problems found")
  }).pipe(Effect.scoped, Effect.provide(App.tenantLayer(store)))

it("the text that each patch of the next release replaces occurs exactly once in its file", () =>
  assert.deepStrictEqual(NEXT_RELEASE.filter(isOutdated), []))

const STORES = { PostgreSQL: server.url, SQLite: `sqlite:${path.join(temporaryFolder(), "rehearsal.db")}` }

for (const [name, store] of Object.entries(STORES)) {
  it.live(
    `on ${name}, the next release joins, replaces this one and is rolled back, and nothing fails, is lost or is repeated`,
    () => rehearse(store),
    300_000
  )
}
