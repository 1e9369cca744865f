/** Runs the application's workers and sends it traffic, from the parent's first message to its second. Any failure ends the process. */
import { Effect } from "effect"
import { DgenWorkflow, PostgresBackend, Tenant, type Transaction } from "effect-dgen"
import { once } from "node:events"
import { Client } from "pg"
import { until } from "../../support/until.ts"
import * as App from "./application.ts"

export type Kind = "call" | "job" | "workflow" | "transaction"

/** A request has been completed, the handler of a job has run, or the process has shut down. */
export type Report = readonly [what: Kind | "handler" | "end", id: string]

const report = (...message: Report) =>
  Effect.callback<void>((resume) => void process.send!(message, () => resume(Effect.void)))

const LONG_CALL = { timeout: App.LONG } as const

/** Returns a function that commits an effect, on PostgreSQL together with a row of the application's own table. */
const makeCommit = Effect.fnUntraced(function*(store: string) {
  const client = App.isPostgres(store) ? new Client({ connectionString: store }) : undefined
  if (client !== undefined) {
    yield* Effect.acquireRelease(Effect.promise(() => client.connect()), () => Effect.promise(() => client.end()))
  }
  return Effect.fnUntraced(function*<E>(id: string, effect: Effect.Effect<void, E, Transaction.Transaction>) {
    if (client === undefined) return yield* Tenant.transact(effect)
    yield* Effect.promise(() => client.query(`BEGIN; INSERT INTO payments VALUES ('${id}')`))
    yield* PostgresBackend.transactWith(client, effect)
    yield* Effect.promise(() => client.query("COMMIT"))
  })
})

/** Leaves work that no process can finish until the test allows it, so that this release is certain to meet those rows. */
const leaveWork = Effect.gen(function*() {
  yield* Effect.scoped(Effect.flatMap(App.startArchive, (archive) => archive.call("Enter", "handled", LONG_CALL)))
  yield* Tenant.transact(Effect.all([
    App.Archive.castTx("Note", "queued"),
    App.addJob(App.HeldTasks, "held job", 0),
    DgenWorkflow.startTx(App.Order, { id: "held order", ledger: 0 })
  ]))
})

const sendTraffic = Effect.fnUntraced(function*(name: string, store: string, isStopped: () => boolean) {
  const commit = yield* makeCommit(store)
  const client = (ledger: number) => App.Ledger.client({ tuid: [ledger] })
  const has = (id: string, ledger: number) => Effect.flatMap(client(ledger), ({ call }) => call("Has", id, LONG_CALL))
  for (let round = 0; !isStopped(); round++) {
    const ledger = round % App.LEDGERS
    const entered = (id: string) => until(has(id, ledger), Boolean)
    const send = <E, R>(kind: Kind, request: (id: string) => Effect.Effect<unknown, E, R>) => {
      const id = `${name} ${kind} ${round}`
      return Effect.andThen(request(id), report(kind, id))
    }
    yield* Effect.all([
      send("call", (id) => Effect.flatMap(client(ledger), ({ call }) => call("Enter", id, LONG_CALL))),
      send("job", (id) => Effect.andThen(Tenant.transact(App.addJob(App.Tasks, id, ledger)), entered(id))),
      send("workflow", (id) =>
        Effect.all([
          App.Order.execute({ id, ledger }, { discard: true }),
          entered(`${id} placed`),
          Tenant.transact(App.approve(id)),
          App.Order.execute({ id, ledger }),
          entered(`${id} approved`)
        ])),
      send(
        "transaction",
        (id) => Effect.andThen(commit(id, App.Ledger.castTx("Note", id, { tuid: [ledger] })), entered(id))
      )
    ], { concurrency: "unbounded" })
  }
})

export const serve = async (name: string, store: string): Promise<void> => {
  await once(process, "message")
  let isStopped = false
  process.on("message", () => isStopped = true)
  process.on("disconnect", () => process.exit())
  await Effect.andThen(name === "next" ? leaveWork : Effect.void, sendTraffic(name, store, () => isStopped)).pipe(
    Effect.scoped,
    Effect.provide(App.workers((id) => report("handler", id))),
    Effect.provide(App.tenantLayer(store)),
    Effect.andThen(report("end", name)),
    Effect.runPromise
  )
  process.disconnect!()
}
