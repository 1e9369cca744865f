/** What adds and starts in a caller-managed transaction conflict with, and what many of them cost. */
import { assert, describe } from "@effect/vitest"
import { Effect, Exit, Layer, Logger, Schema } from "effect"
import { DgenServer, DgenWorkflow, Jobs, PostgresBackend, Tenant, type Transaction } from "effect-dgen"
import { DurableDeferred, Workflow } from "effect/workflow"
import { run as runAsAdmin } from "../../backend/postgres/support.ts"
import { CHANGES, EXISTENCE_READS } from "../../jobs/existence.ts"
import { acceptNow } from "../../jobs/support.ts"
import { client, ISOLATION_LEVELS, live as liveWithLogs } from "./userClient.ts"

const { transactWith } = PostgresBackend
const { transact } = Tenant
const Mails = Jobs.make("mails", { data: Schema.String })
const Export = Workflow.make("Export", { payload: { id: Schema.String }, idempotencyKey: ({ id }) => id })
const Approval = DurableDeferred.make("approval")

const live: typeof liveWithLogs = (title, test) =>
  liveWithLogs(title, (schema) => Effect.provide(test(schema), Logger.layer([])))

type Body = Effect.Effect<unknown, unknown, Transaction.Transaction>

describe.each(ISOLATION_LEVELS)("producers in transactWith at %s", (level) => {
  /** Returns a function that runs `meanwhile` between a call and its COMMIT, and returns the SQLSTATE of that. */
  const makeOvertaken = Effect.map(
    client,
    ({ code, pg, run }) => <R>(body: Body, meanwhile: Effect.Effect<unknown, unknown, R>) =>
      run(`BEGIN ISOLATION LEVEL ${level}`).pipe(
        Effect.andThen(transactWith(pg, body)),
        Effect.andThen(meanwhile),
        Effect.andThen(code("COMMIT"))
      )
  )

  for (const [policy, { add }] of Object.entries(EXISTENCE_READS)) {
    live(
      `only a removal or a first add aborts an add with the policy ${policy} at ${level}`,
      () =>
        Effect.gen(function*() {
          const overtaken = yield* makeOvertaken
          for (const { change, isKept, name, prepare, type } of CHANGES) {
            const job = yield* prepare(name)
            assert.strictEqual(yield* overtaken(add(type, name), change(name, job)), isKept ? "none" : "40001", name)
            yield* type.removeAll()
          }
          assert.strictEqual(yield* overtaken(add(Mails, "new"), transact(Mails.add("new", ""))), "40001")
        })
    )
  }

  for (const origin of ["stored", "pending"]) {
    live(
      `only a removal, of any kind, aborts an ignored add of a ${origin} job at ${level}`,
      (schema) =>
        Effect.gen(function*() {
          const [overtaken, other] = [yield* makeOvertaken, yield* client]
          // The tenant's background work can apply a pending commit that the body has read, which aborts it once.
          const asPendingCommit = (body: Body) =>
            other.run("BEGIN ISOLATION LEVEL REPEATABLE READ").pipe(
              Effect.andThen(transactWith(other.pg, body)),
              Effect.andThen(other.code("COMMIT")),
              Effect.repeat({ while: (code) => code === "40001", times: 1 }),
              Effect.map((code) => assert.strictEqual(code, "none"))
            )
          const outcome = Effect.fnUntraced(function*<R>(id: string, meanwhile: Effect.Effect<unknown, unknown, R>) {
            yield* origin === "stored" ? transact(Mails.add(id, "")) : asPendingCommit(Mails.add(id, ""))
            return yield* overtaken(Mails.add(id, "", { ifExists: "ignore" }), meanwhile)
          })
          const applyPending = transact(Mails.counts)
          const makeHot = Effect.map(
            runAsAdmin(`WITH marked AS (UPDATE ${schema}.conflict_log SET has_special_keys = true)
            SELECT ${schema}.make_hot(key, (SELECT last_value FROM ${schema}.version))
            FROM ${schema}.data WHERE position('\\002job\\000\\002hot\\000'::bytea IN key) > 0`),
            (rows) => assert.lengthOf(rows, 1)
          )
          assert.strictEqual(yield* outcome("claimed", acceptNow(Mails)), "none")
          assert.strictEqual(yield* outcome("untouched", Effect.void), "none")
          assert.strictEqual(yield* outcome("removed", transact(Mails.remove("removed"))), "40001")
          assert.strictEqual(yield* outcome("later", asPendingCommit(Mails.remove("later"))), "40001")
          const removeApplied = Effect.andThen(applyPending, asPendingCommit(Mails.remove("applied")))
          assert.strictEqual(yield* outcome("applied", removeApplied), "40001")
          const leaveTombstone = Effect.all([applyPending, makeHot, transact(Mails.remove("hot"))])
          assert.strictEqual(yield* outcome("hot", leaveTombstone), "40001")
        })
    )
  }

  live(
    `a policy that depends on the job's state conflicts with its end, but not with a renewal, at ${level}`,
    () =>
      Effect.gen(function*() {
        const overtaken = yield* makeOvertaken
        for (const ifExists of ["replaceIfEnded", "resubmit"] as const) {
          yield* transact(Mails.add(ifExists, ""))
          const job = (yield* acceptNow(Mails))!
          const add = (data: string) => Mails.add(ifExists, data, { ifExists })
          assert.strictEqual(yield* overtaken(add("first"), transact(Mails.update(job))), "none")
          assert.strictEqual(yield* overtaken(add("second"), transact(Mails.finish(job))), "40001")
          yield* Mails.removeAll()
        }
      })
  )

  live(
    `the run of an execution does not abort a repeated start at ${level}`,
    () =>
      Effect.gen(function*() {
        const overtaken = yield* makeOvertaken
        const start = DgenWorkflow.startTx(Export, { id: "a" })
        const { executionId } = yield* transact(start)
        const token = DurableDeferred.tokenFromExecutionId(Approval, { workflow: Export, executionId })
        const approve = DgenWorkflow.completeTx(Approval, { token, exit: Exit.void })
        yield* transact(approve)
        const engine = Layer.provideMerge(Export.toLayer(() => DurableDeferred.await(Approval)), DgenWorkflow.layer())
        const runToEnd = Effect.provide(Export.execute({ id: "a" }), engine)
        // A signal depends on a range of keys, which the other levels cannot check.
        const repeated = level === "READ COMMITTED" ? Effect.andThen(start, approve) : start
        assert.strictEqual(yield* overtaken(repeated, runToEnd), "none")
        assert.strictEqual(yield* overtaken(start, transact(DgenWorkflow.removeTx(Export, "a"))), "40001")
      })
  )
})

class Account extends DgenServer.Service<Account>()("Account", {
  hosted: true,
  state: Schema.Int,
  messages: { Touch: DgenServer.cast(), Open: DgenServer.call({ transactional: true }) }
}) {}

const account = Account.behaviour({
  init: Effect.succeed(0),
  handlers: { Touch: (_, n) => DgenServer.noReply(n), Open: (_, n) => DgenServer.reply(undefined, n + 1) }
})

const each = (operation: (id: string) => Body) => (ids: ReadonlyArray<string>): Body =>
  Effect.forEach(ids, operation, { concurrency: "unbounded" })

const BULK_OPERATIONS = {
  adds: each((id) => Mails.add(id, "")),
  "jobs of addAll": (ids: ReadonlyArray<string>) => Mails.addAll(ids.map((id) => ({ id, data: "" }))),
  casts: each((id) => Account.castTx("Touch", undefined, { tuid: [id] })),
  starts: each((id) => DgenWorkflow.startTx(Export, { id })),
  calls: each((id) => account.callTx("Open", undefined, { tuid: [id] }))
}

for (const [name, operation] of Object.entries(BULK_OPERATIONS)) {
  live(
    `400 concurrent ${name} take as many statements, and passes over the staged writes, as 50`,
    (schema) =>
      Effect.gen(function*() {
        const { pg, run } = yield* client
        const count = Effect.fnUntraced(function*(size: number) {
          let statements = 0
          const queryRows = async (text: string, values: Array<string>) => {
            statements++
            return (await pg.query(text, values)).rows
          }
          const callsSoFar = Effect.map(
            run(`SELECT COALESCE(sum(calls), 0)::int calls FROM pg_stat_xact_user_functions
            WHERE schemaname = '${schema}' AND funcname IN ('read', 'merge_writes')`),
            ([{ calls }]) => calls as number
          )
          yield* run("BEGIN; SET LOCAL track_functions = 'pl'")
          const before = yield* callsSoFar
          for (const call of ["first", "second"]) {
            yield* transactWith(
              { queryRows },
              operation(Array.from({ length: size }, (_, i) => `${i} ${call} ${size}`))
            )
          }
          const passes = (yield* callsSoFar) - before
          yield* run("COMMIT")
          return { statements, passes }
        })
        // A layer's first `callTx` also reads whether the tenant is paused, and stores the fields of its release.
        yield* count(1)
        const [few, many] = [yield* count(50), yield* count(400)]
        assert.deepStrictEqual(many, few)
      })
  )
}

live(
  "an import of 20,000 servers in one call is refused before it has read them, and says how to import",
  () =>
    Effect.gen(function*() {
      const { pg, run } = yield* client
      let bytes = 0
      const queryRows = async (text: string, values: Array<string>) => {
        bytes += values.join().length
        return (await pg.query(text, values)).rows
      }
      yield* run("BEGIN")
      const all = BULK_OPERATIONS.calls(Array.from({ length: 20_000 }, (_, i) => String(i)))
      const error = yield* Effect.flip(transactWith({ queryRows }, all))
      assert.match(
        (error as Error).message,
        /TransactionTooLarge: Account: .* at most 5000 servers.* batch of about 500/
      )
      assert.isBelow(bytes, 20_000)
    })
)
