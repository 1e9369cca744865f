/**
 * The workload of the chaos test. Every message appends its id to the log of one hosted account. An order also causes
 * four more entries: by a timer, a durable action, a job, and a round trip through a started server.
 */
import { Effect, Layer, Schedule, Schema } from "effect"
import { DgenServer, Jobs, PostgresBackend, Tenant, Transaction } from "effect-dgen"

export const ACCOUNTS = 12

/** The entries that an order causes. Each has the id `<order id>/<consequence>`. */
export const CONSEQUENCES = ["timer", "action", "job", "forwarded"] as const

/** The application's own table. A row commits together with a message, through `transactWith`. */
export const CREATE_TABLE = "CREATE TABLE deposits (id text PRIMARY KEY)"

export const tenantLayer = (url: string) =>
  Layer.provide(Tenant.layer(["chaos"]), PostgresBackend.layer({ url, maxConnections: 6 }))

const RETRY_POLICY = { leaseTimeout: "2 seconds", retry: Schedule.spaced("100 millis") } as const

const Entry = Schema.Struct({ account: Schema.Int, id: Schema.String })

/** The state is the length of the log. Calls reply with the position of their entry. */
export class Account extends DgenServer.Service<Account>()("Account", {
  hosted: true,
  state: Schema.Int,
  messages: {
    Append: DgenServer.call({ payload: Schema.String, success: Schema.Int }),
    Order: DgenServer.call({ payload: Schema.String, success: Schema.Int }),
    Record: DgenServer.cast({ payload: Schema.String })
  },
  actions: { Confirm: DgenServer.durable({ payload: Entry, ...RETRY_POLICY }) }
}) {}

/** Every host process starts this server, so it has competing consumers. */
export class Forwarder extends DgenServer.Service<Forwarder>()("Forwarder", {
  state: Schema.Int,
  messages: { Forward: DgenServer.cast({ payload: Entry }) }
}) {}

export const Shipments = Jobs.make("shipments", { data: Entry, ...RETRY_POLICY })

export const recordTx = ({ account, id }: typeof Entry.Type) => Account.castTx("Record", id, { tuid: [account] })

const append = (account: number, position: number, id: string) =>
  Transaction.set(["log", account, position], new TextEncoder().encode(id))

/** Returns the ids in the log of an account, in order. */
export const readLog = (account: number) =>
  Effect.map(
    Tenant.transact(Transaction.getRange(["log", account], { limit: 100_000 })),
    (rows) => rows.map(({ value }) => new TextDecoder().decode(value))
  )

const accountBehaviour = Account.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Append: (id, length, { tuid }) =>
      Effect.as(append(Number(tuid[0]), length, id), DgenServer.reply(length, length + 1)),
    Record: (id, length, { tuid }) => Effect.as(append(Number(tuid[0]), length, id), DgenServer.noReply(length + 1)),
    Order: Effect.fnUntraced(function*(id, length, { tuid }) {
      const account = Number(tuid[0])
      yield* append(account, length, id)
      yield* Account.castLaterSelfTx("Record", `${id}/timer`, { delay: "300 millis" })
      yield* Shipments.add(id, { account, id: `${id}/job` })
      yield* Forwarder.castTx("Forward", { account, id: `${id}/forwarded` })
      return DgenServer.reply(length, length + 1, [Account.action("Confirm", { account, id: `${id}/action` })])
    }, Effect.orDie)
  }
})

const forwarderBehaviour = Forwarder.behaviour({
  init: Effect.succeed(0),
  handlers: { Forward: (entry, count) => Effect.as(Effect.orDie(recordTx(entry)), DgenServer.noReply(count + 1)) }
})

export const SHUTDOWN_GRACE_MILLIS = 1_000

/** Runs the servers, the durable actions and the jobs. `onRun` is called for each run of an action or a job. */
export const hostLayer = (onRun: (id: string) => void) => {
  const options = { shutdownGrace: SHUTDOWN_GRACE_MILLIS }
  const actions = Account.layerActions({
    // An action runs at least once, so its message needs an idempotency key.
    Confirm: Effect.fnUntraced(function*({ account, id }, context) {
      onRun(id)
      const client = yield* Account.client({ tuid: [account] })
      yield* client.cast("Record", id, { idempotencyKey: context.id })
    })
  })
  const worker = Shipments.layerWorker(
    (job) =>
      Effect.suspend(() => {
        onRun(job.data.id)
        return Effect.asVoid(Tenant.transact(Effect.andThen(recordTx(job.data), Shipments.finish(job))))
      }),
    { concurrency: 8, ...options }
  )
  return Layer.mergeAll(
    Layer.provide(Account.layerHost(accountBehaviour, options), actions),
    Layer.effectDiscard(Forwarder.start(forwarderBehaviour, { tuid: ["Forwarder"], consumeK: 20, ...options })),
    worker
  )
}
