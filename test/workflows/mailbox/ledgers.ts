/** The workflow of `processes.nightly.test.ts`. As a program, it runs a worker or a sender on the SQLite file that its argument names. */
import { Effect, Layer, Schema } from "effect"
import { DgenWorkflow, DurableMailbox, SqliteBackend, Tenant, Transaction } from "effect-dgen"
import { Workflow } from "effect/workflow"

export const LEDGERS = Array.from({ length: 6 }, (_, n) => n)
export const ENTRIES = Array.from({ length: 40 }, (_, entry) => entry)

/** The function closes its mailbox after this many values, so the sends race with that close. */
const TAKES = 30

export const Ledger = Workflow.make("Ledger", { payload: { n: Schema.Int }, idempotencyKey: ({ n }) => String(n) })
const Entries = DurableMailbox.make("entries", { payload: Schema.Int, idempotencyKey: String })

export const send = (n: number, value: number) =>
  DurableMailbox.send(Entries, { workflow: Ledger, key: String(n), value }).pipe(
    Effect.catchTag("SendRefused", () => Effect.succeed("refused" as const))
  )

export const readBooked = (n: number) => Effect.map(Transaction.get(["booked", n]), (bytes) => [...bytes ?? []])

export const engine = (store: string) =>
  DgenWorkflow.layer({ leaseTimeout: "1 second", maxLostRuns: 100 }).pipe(
    Layer.provideMerge(Tenant.layer(["ledgers"])),
    Layer.provide(SqliteBackend.layer({ filename: store }))
  )

/** The test kills a process after some of these lines. */
const reportProgress = Effect.sync(() => void process.stdout.write("progress\n"))

const worker = Ledger.toLayer(Effect.fnUntraced(function*({ n }) {
  const book = (entry: number) =>
    DgenWorkflow.activityTx({
      name: `book ${entry}`,
      execute: Effect.flatMap(
        readBooked(n),
        (booked) => Transaction.set(["booked", n], Uint8Array.of(...booked, entry))
      )
    })
  for (let round = 0; round < TAKES; round++) {
    yield* Effect.tap(Effect.flatMap(DurableMailbox.take(Entries), book), reportProgress)
  }
  yield* Effect.forEach(yield* DurableMailbox.close(Entries), book)
}))

/** After a kill, it begins again with its first value. */
const sender = Effect.forEach(
  LEDGERS,
  (n) => Effect.forEach(ENTRIES, (entry) => Effect.tap(send(n, entry), reportProgress)),
  { concurrency: "unbounded" }
)

if (import.meta.main) {
  const [role, store] = process.argv.slice(2)
  process.stdin.on("end", () => process.exit()).resume()
  const program: Effect.Effect<never, unknown, Layer.Success<ReturnType<typeof engine>>> = role === "worker"
    ? Layer.launch(worker)
    : Effect.andThen(sender, Effect.never)
  await Effect.runPromise(Effect.provide(program, engine(store!)))
}
