/** The application that every release of the rehearsal runs. All work ends as an entry in a ledger, which shows a loss or a repetition. */
import { Effect, Exit, Layer, Schema } from "effect"
import { DgenServer, DgenWorkflow, Jobs, PostgresBackend, SqliteBackend, Tenant } from "effect-dgen"
import { DurableDeferred, Workflow } from "effect/workflow"

export const TENANT = "rehearsal"

export const isPostgres = (store: string): boolean => store.startsWith("postgres")

/** `store` is written as for the CLI. */
export const tenantLayer = (store: string) =>
  Layer.provideMerge(
    Tenant.layer([TENANT]),
    isPostgres(store)
      ? PostgresBackend.layer({ url: store, maxConnections: 5, connectTimeout: LONG })
      : SqliteBackend.layer({ filename: store.slice("sqlite:".length) })
  )

/** No limit of this length is reached on a slow machine. */
export const LONG = "2 minutes"

const options = {
  state: Schema.Array(Schema.String),
  messages: {
    Enter: DgenServer.call({ payload: Schema.String }),
    Note: DgenServer.cast({ payload: Schema.String }),
    JobEnded: DgenServer.cast({ payload: Jobs.Ended(Schema.Null) }),
    Has: DgenServer.call({ payload: Schema.String, success: Schema.Boolean })
  }
} as const

type Entries = ReadonlyArray<string>

const behaviour = {
  init: Effect.succeed<Entries>([]),
  handlers: {
    Enter: (entry: string, entries: Entries) => DgenServer.reply(undefined, [...entries, entry]),
    Note: (entry: string, entries: Entries) => DgenServer.noReply([...entries, entry]),
    JobEnded: ({ id }: { readonly id: unknown }, entries: Entries) => DgenServer.noReply([...entries, String(id)]),
    Has: (entry: string, entries: Entries) => DgenServer.reply(entries.includes(entry), entries)
  }
}

export class Ledger extends DgenServer.Service<Ledger>()("Ledger", { ...options, hosted: true }) {}

/** Several, so that the hosts can divide them. */
export const LEDGERS = 4

/** A started server, whose messages wait while no process runs it. */
export class Archive extends DgenServer.Service<Archive>()("Archive", options) {}

export const startArchive = Archive.start(Archive.behaviour(behaviour), { tuid: ["Archive"] })

export const Tasks = Jobs.make("tasks", { data: Schema.Null, leaseTimeout: LONG })

/** A job type that the test pauses. */
export const HeldTasks = Jobs.make("held", { data: Schema.Null, leaseTimeout: LONG })

export const addJob = (type: typeof Tasks, id: string, ledger: number) =>
  type.add(id, null, { onEnd: Ledger.continuation("JobEnded", { tuid: [ledger] }) })

export const Order = Workflow.make("Order", {
  payload: { id: Schema.String, ledger: Schema.Int },
  idempotencyKey: ({ id }) => id
})

const Approval = DurableDeferred.make("approval")

export const approve = (id: string) => DgenWorkflow.completeTx(Approval, { workflow: Order, key: id, exit: Exit.void })

const orderWorker = Order.toLayer(Effect.fnUntraced(function*({ id, ledger }) {
  const step = (name: string) =>
    DgenWorkflow.activityTx({ name, execute: Ledger.castTx("Note", `${id} ${name}`, { tuid: [ledger] }) })
  yield* step("placed")
  yield* DurableDeferred.await(Approval)
  yield* step("approved")
}))

export const workers = (onJob: (id: string) => Effect.Effect<void>) =>
  Layer.mergeAll(
    Ledger.layerHost(Ledger.behaviour(behaviour)),
    Tasks.layerWorker(({ id }) => onJob(String(id)), { shutdownGrace: LONG }),
    HeldTasks.layerWorker(({ id }) => onJob(String(id)), { shutdownGrace: LONG }),
    Layer.provideMerge(orderWorker, DgenWorkflow.layer())
  )
