/** Tests that the question of a command says all that will happen, and that its counts are those of the result. */
import { assert, it, vi } from "@effect/vitest"
import { Array as Arr, Effect, Layer, Logger, Redacted, Schema, type Scope } from "effect"
import { Admin, DgenWorkflow, Jobs, SqliteBackend, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import * as path from "node:path"
import { Readable } from "node:stream"
import { Examples } from "../../../src/internal/tools/admin/operation/examples.ts"
import { runTo } from "../../../src/internal/tools/cli/rootCommand.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { until } from "../../support/until.ts"
import { AT, Bank, MAIN } from "../../workflows/serverCalls/bank.ts"
import { define, step } from "../../workflows/support.ts"
import {
  addDeadAction,
  addDeadJobs,
  addDeadLetters,
  Desk,
  Mail,
  readDeadLetters,
  readDesk,
  startDesk,
  tuid
} from "../dashboard/desk.ts"
import { untilStatus } from "../dashboard/workflowFixture.ts"

const { transact } = Tenant

/** Runs a command on a terminal, and returns all that it prints. `answer` defaults to yes. */
type Cli = (command: string, answer?: "y" | "n") => Effect.Effect<string>

const test = (
  title: string,
  steps: (cli: Cli) => Effect.gen.Return<void, unknown, Tenant.Tenant | Scope.Scope>,
  tags: Array<string> = []
) =>
  it.live(title, () => {
    const filename = path.join(temporaryFolder(), "desk.db")
    const cli: Cli = Effect.fnUntraced(function*(command, answer = "y") {
      const chunks: Array<string> = []
      const out = { write: (text: string) => chunks.push(text) }
      const args = [...command.split(/ (?!days$)/), "--tenant", "app", "--store", `sqlite:${filename}`]
      const run = runTo(args, { out, err: out, input: Readable.from([`${answer}\n`]) })
      yield* Effect.catch(run, ({ message }) => Effect.sync(() => out.write(message)))
      return chunks.join("")
    })
    const tenant = Layer.provide(Tenant.layer(["app"]), SqliteBackend.layer({ filename }))
    return Effect.provide(Effect.scoped(Effect.gen(() => steps(cli))), [tenant, Logger.layer([])])
  }, { tags })

const Exports = Jobs.make("exports", { data: Schema.Null, maxAttempts: 1 })

const after = (id: string, job: typeof Mail | typeof Exports = Mail) => ({ dependsOn: { job, id } })

const failNext = (type: typeof Mail | typeof Exports) =>
  Effect.flatMap(Effect.flatMap(type.accept(), Effect.fromOption), (job) => transact(type.fail(job, "no")))

it("examples are the first id, the middle one and the last, and show a small group between two large ones", () => {
  const format = (ids: ReadonlyArray<string>) => {
    const examples = new Examples((id) => String(id)[0])
    for (const id of ids) examples.add(id)
    return examples.format()
  }
  const group = (name: string) => Arr.makeBy(5_000, (n) => `${name}${n}`)
  assert.match(format(group("a")), /^, such as "a0", "a2[45]\d\d", and "a4999"$/)
  assert.strictEqual(format([...group("a"), "b0", ...group("c")]), `, such as "a0", "b0", and "c4999"`)
})

test("remove-all counts to the end, and its examples show the other customer's jobs", function*(cli) {
  for (const customer of ["initech", "initech2"]) {
    yield* transact(Mail.addAll(Arr.makeBy(600, (n) => ({ id: `${customer}-${1_000 + n}`, data: null }))))
  }
  assert.match(
    yield* cli("jobs remove-all mail --starts-with initech", "n"),
    /This removes 1,200 pending jobs, such as "initech-1000", .* and "initech2-1599"\./
  )
}, ["slow"])

test("remove-all counts the cancelled jobs apart from the dead ones", function*(cli) {
  yield* addDeadJobs("a-1", "a-2")
  for (const id of ["a-3", "b-1"]) yield* transact(Effect.andThen(Mail.add(id, null), Mail.cancel(id)))
  yield* transact(Mail.add("a-4", null))
  assert.include(yield* cli("jobs remove-all mail", "n"), "This removes 5 jobs (1 pending, 2 dead, and 2 cancelled).")
  assert.include(yield* cli("jobs remove-all mail --state dead", "n"), "This removes 4 jobs (2 dead and 2 cancelled).")
  assert.match(
    yield* cli("jobs remove-all mail --state dead --starts-with a-"),
    /This removes 3 jobs \(2 dead and 1 cancelled\), such as.*Removed 3 jobs/s
  )
})

test("a removal counts all the dependents that it ends, but not those that it removes", function*(cli) {
  yield* transact(Effect.andThen(Mail.add("parent", null), Mail.add("own", null, after("parent"))))
  yield* transact(Effect.forEach(Arr.range(1, 210), (n) => Exports.add(n, null, after("parent"))))
  yield* transact(Exports.add("anyway", null, { ...after("own"), onParentFailure: "run" }))
  assert.include(yield* cli("jobs remove mail parent", "n"), "This also ends, as dead, 211 dependent jobs")
  assert.match(
    yield* cli("jobs remove-all mail"),
    /removes 2 pending jobs\. This also ends, as dead, 210 dependent jobs.* 210 of .*can start 1 dependent job: "anyway"/
  )
  yield* until(transact(Exports.counts), ({ dead, due }) => dead === 210 && due === 1)
}, ["slow"])

test("requeue-all counts a job with a dead parent only if it requeues that parent too", function*(cli) {
  yield* Effect.andThen(transact(Exports.add("export", null)), failNext(Exports))
  yield* addDeadJobs("a-9", "b-1")
  yield* transact(Effect.all([
    Mail.add("a-1", null, after("a-9")),
    Mail.add("a-0", null, after("a-1")),
    Mail.add("a-2", null, after("export", Exports)),
    Mail.add("a-3", null, after("a-2")),
    Mail.add("a-4", null, after("b-1"))
  ]))
  assert.match(yield* cli("jobs requeue-all mail", "n"), /requeues 5 jobs.* It skips 2 jobs whose parent is dead\./)
  assert.match(
    yield* cli("jobs requeue-all mail --starts-with a-"),
    /requeues 3 jobs.* It skips 3 jobs whose parent is dead\..*Requeued 3 jobs/s
  )
})

test("the questions about all dead letters count them by message, and apart from the calls that stay", function*(cli) {
  const desk = yield* Effect.tap(startDesk(), () => addDeadLetters(2))
  yield* Effect.andThen(desk.cast("Hold"), until(readDesk, ({ lock }) => lock !== undefined))
  yield* Effect.forkChild(Effect.ignore(desk.call("Read", undefined, { timeout: "1 minute" })))
  const queue = transact(Admin.servers.queue("Desk", tuid))
  const { items: [call] } = yield* until(queue, ({ items }) => items.length > 0)
  assert.match(
    yield* cli(`messages dead-letter Desk ada ${call!.id}`),
    /It is the call Read, sent at .* the call fails/
  )
  assert.include(
    yield* cli("dead-letters remove-all Desk ada", "n"),
    "This removes 3 dead letters. By message: 2 Crash and 1 Read."
  )
  assert.match(
    yield* cli("dead-letters requeue-all Desk ada"),
    /This requeues 2 dead letters\. .*It leaves 1 call in place.*Requeued 2 dead letters/s
  )
})

test("a question about one message, dead letter or durable action says which, without its secrets", function*(cli) {
  const desk = yield* Effect.tap(startDesk(), () => addDeadAction)
  const { items: [action] } = yield* transact(Admin.durableActions.list("Desk"))
  assert.include(yield* cli(`durable-actions remove Desk ${action!.id}`, "n"), `It is "Charge" of Desk ["ada"].`)
  yield* Effect.andThen(desk.cast("Hold"), until(readDesk, ({ lock }) => lock !== undefined))
  for (const text of ["seat 7", "seat 8"]) yield* desk.cast("Note", { text, pin: Redacted.make("4711") })
  const { items: [, second] } = yield* transact(Admin.servers.queue("Desk", tuid))
  const which = /It is the cast Note, sent at \S+Z, with the payload {"text":"seat 8","pin":"<redacted>"}\..*\[y\/N]/s
  assert.match(yield* cli(`messages remove Desk ada ${second!.id}`, "n"), which)
  assert.match(yield* cli(`messages dead-letter Desk ada ${second!.id}`), which)
  const { items: [letter] } = yield* transact(Admin.deadLetters.list("Desk", tuid))
  assert.match(yield* cli(`dead-letters remove Desk ada ${letter!.id}`), which)
})

test("a purge counts its servers, and --any-element finds a tuid by the start of a later element", function*(cli) {
  for (const id of [["cart", "acme-1"], ["cart", "acme-2"], ["cart", "zeta"], ["order", "acme-1"]]) {
    yield* Effect.flatMap(Desk.client({ tuid: id }), (desk) => desk.cast("Crash"))
  }
  yield* startDesk()
  assert.match(yield* cli("servers list --starts-with acme-"), /Add --any-element.*case-sensitive.*0 shown/s)
  assert.include(yield* cli("servers list --starts-with acme- --any-element"), "3 shown")
  assert.include(yield* cli("tenants search ACME"), "case-sensitive")
  assert.match(
    yield* cli("servers purge Desk --prefix cart"),
    /This deletes 3 servers, such as \["cart","acme-1"], .* and \["cart","zeta"].*Purged 3 servers/s
  )
})

test("servers cast refuses JSON that its parser would change", function*(cli) {
  yield* startDesk()
  assert.include(yield* cli(`servers cast Desk ada Note {"text":"a","copies":9007199254740993}`), "would be rounded")
  assert.include(yield* cli(`servers cast Desk ada Note {"text":"a","text":"b"}`), "the same field twice")
})

test("the question of an erasure counts the audit records that it changes", function*(cli) {
  yield* addDeadJobs("ada", "bob")
  for (const id of ["ada", "bob"]) yield* cli(`jobs remove mail ${id}`)
  assert.match(yield* cli("audit erase ada"), /from 1 audit record\..*Erased the id from 1 audit record/s)
})

test("the question of a shorter retention counts the audit records that it deletes", function*(cli) {
  yield* addDeadJobs("ada", "bob")
  for (const id of ["ada", "bob"]) yield* cli(`jobs remove mail ${id}`)
  const ask = Effect.fnUntraced(function*(daysLater: number) {
    const now = Date.now
    const clock = vi.spyOn(Date, "now").mockImplementation(() => now() + daysLater * 86_400_000)
    return yield* Effect.ensuring(cli("audit set-retention 30 days", "n"), Effect.sync(() => clock.mockRestore()))
  })
  assert.include(yield* ask(29), "This deletes 0 audit records now.")
  assert.include(yield* ask(31), "This deletes 2 audit records now.")
})

test(
  "servers cast says that its message has become a dead letter, and does not mistake an earlier one",
  function*(cli) {
    yield* Effect.andThen(startDesk(), addDeadLetters(1))
    assert.notInclude(yield* cli(`servers cast Desk ada Note {"text":"a"}`), "dead letter")
    const output = yield* cli("servers cast Desk ada Crash")
    assert.include(output, `has become the dead letter ${(yield* readDeadLetters)[1]}: `)
    assert.include(output, "a bug")
  }
)

test("a cast that was sent again is marked in the queue and in the audit trail, and is handled once", function*(cli) {
  const desk = yield* startDesk()
  const send = (key: string) => cli(`servers cast Desk ada Note {"text":"${key}"} --idempotency-key ${key}`)
  yield* Effect.andThen(send("handled"), desk.cast("Hold"))
  const { lock } = yield* until(readDesk, ({ lock }) => lock !== undefined)
  for (const key of ["queued", "queued", "handled", "other"]) yield* send(key)
  const marked = (text: string, row: string) =>
    text.split("\n").filter((line) => line.includes(row)).map((line) => line.includes("sent again"))
  assert.deepStrictEqual(marked(yield* cli("servers queue Desk ada"), "Note"), [false, true, true, false])
  assert.deepStrictEqual(marked(yield* cli("audit list"), "servers.cast"), [false, true, true, false, false])
  yield* transact(Admin.messages.remove("Desk", tuid, lock!.token))
  assert.deepStrictEqual(yield* desk.call("Read"), ["handled", "queued", "other"])
})

test("the questions about a workflow's call say whether its execution then fails or goes on waiting", function*(cli) {
  const Payment = define("Payment")
  const pay = DgenWorkflow.call({
    name: "pay",
    server: Bank,
    ...MAIN,
    message: "Pay",
    payload: "ref",
    timeout: "1 hour"
  })
  yield* Layer.build(Layer.provide(Payment.toLayer(() => Effect.orDie(pay)), DgenWorkflow.layer()))
  yield* transact(DgenWorkflow.startTx(Payment, { n: 1 }))
  const queue = Effect.orElseSucceed(transact(Admin.servers.queue(...AT)), () => ({ items: [] }))
  const { items: [message] } = yield* until(queue, ({ items }) => items.length === 1)
  assert.include(yield* cli(`messages remove Bank main ${message!.id}`, "n"), "the call fails, which can start")
  assert.include(yield* cli(`messages dead-letter Bank main ${message!.id}`), "it goes on waiting")
  yield* until(transact(Admin.workflows.get("Payment", "1")), ({ waits }) => waits[0]?.call?.waitsFor === "requeue")
  const { items: [letter] } = yield* transact(Admin.deadLetters.list(...AT))
  assert.include(yield* cli(`dead-letters remove Bank main ${letter!.id}`, "n"), "the call fails, which can start")
  assert.include(yield* cli("dead-letters remove-all Bank main", "n"), "That includes 1 call by workflows.")
  assert.notInclude(yield* cli(`dead-letters requeue Bank main ${letter!.id}`), "the call fails")
})

test("a resume names the failed step that it runs again, and no recorded one", function*(cli) {
  const Held = define("Held").annotate(Workflow.SuspendOnFailure, true)
  const log: Array<string> = []
  const body = Held.toLayer(() => Effect.andThen(step(log, "reserve"), step(log, "charge", Effect.fail("timeout"))))
  yield* Layer.build(Layer.provide(body, DgenWorkflow.layer()))
  const { executionId } = yield* transact(DgenWorkflow.startTx(Held, { n: 1 }))
  yield* untilStatus("Held", executionId, "stopped")
  assert.match(yield* cli("workflows resume Held 1"), /^This runs the failed step "charge" again\..*\[y\/N].*resumed/s)
  yield* until(Effect.sync(() => log.length), (length) => length === 3)
  assert.deepStrictEqual(log, ["reserve", "charge", "charge"])
})

test("the question counts more dead letters than one page has", function*(cli) {
  yield* Effect.andThen(startDesk(), addDeadLetters(103))
  assert.match(yield* cli("dead-letters remove-all Desk ada"), /This removes 103 dead letters\..*Removed 103 /s)
}, ["slow"])
