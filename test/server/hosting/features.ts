/** A hosted server whose handler uses one of the features that read keys, for the tests of rule G3. */
import { Effect, Layer, Schema } from "effect"
import { DgenServer, DgenWorkflow, Jobs, Transaction } from "effect-dgen"
import { Workflow } from "effect/workflow"

const Mail = Jobs.make("mail", { data: Schema.String })
const Checkout = Workflow.make("Checkout", { payload: { id: Schema.String }, idempotencyKey: ({ id }) => id })

class Total extends DgenServer.Service<Total>()("Total", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.call({ success: Schema.Int, transactional: true }), Note: DgenServer.cast() }
}) {}

const total = Total.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Add: (_, sum) => DgenServer.reply(sum + 1, sum + 1),
    Note: (_, sum) => DgenServer.noReply(sum + 1)
  }
})

const payload = { step: Schema.String, id: Schema.String }

export class Entity extends DgenServer.Service<Entity>()("Entity", {
  hosted: true,
  state: Schema.Struct({ count: Schema.Int, name: Schema.optional(Schema.String) }),
  events: Schema.String,
  indexes: { byName: DgenServer.index(({ name }) => name === undefined ? [] : [[name]], { unique: true }) },
  messages: {
    Call: DgenServer.call({ payload, success: Schema.String }),
    Cast: DgenServer.cast({ payload }),
    Expire: DgenServer.cast()
  },
  actions: { Send: DgenServer.durable({ payload: Schema.String }) }
}) {}

type Step = (id: string, count: number) => Effect.Effect<unknown, unknown, Transaction.Transaction>

const setTimer: Step = (id) => Effect.as(Entity.castLaterSelfTx("Expire", { delay: "1 hour", id }), "set")
const addJob: Step = (id) => Mail.add(id, "hello", { ifExists: "resubmit" })
const callTx: Step = (id) => total.callTx("Add", undefined, { tuid: [id] })
const start: Step = (id) => Effect.as(DgenWorkflow.startTx(Checkout, { id }), "started")

/** Follows a chain of three keys, and crashes if one is missing. */
const followLinks: Step = Effect.fnUntraced(function*(id) {
  let link = 0
  for (let i = 0; i < 3; i++) link = (yield* Transaction.get(["link", id, link]))![0]!
  return link
})

/** What a message can do. `insert`, `action` and `key` act through the state, the outcome and the sender. */
const STEPS: Record<string, Step> = {
  plain: () => Effect.void,
  insert: () => Effect.void,
  action: () => Effect.void,
  key: () => Effect.void,
  event: (id) => Effect.asVoid(Entity.emitSelfTx(id)),
  cast: (id) => Total.castTx("Note", undefined, { tuid: [id] }),
  setTimer,
  numberedTimer: (id, count) => setTimer(`${id.split(" ")[0]} ${count}`, count),
  cancelTimer: (id) => Entity.cancelTimerSelfTx(id),
  addJob,
  delayJob: (id) => Mail.add(id, "later", { ifExists: "ignore", scheduledAt: 4e12 }),
  start,
  find: (id) => Effect.map(Entity.find("byName", { prefix: [id] }), ({ items }) => items.length),
  writeLinks: (id) => Effect.forEach([0, 1, 2], (n) => Transaction.set(["link", id, n], Uint8Array.of(n + 1))),
  followLinks,
  listLinks: (id) => Effect.map(Transaction.getRange(["link", id]), (rows) => rows.length),
  callTx,
  four: (id, count) => Effect.forEach([setTimer, addJob, start, callTx], (step) => step(id, count))
}

/** A test first sends the steps of `before`, and then measures `step` with the same ids. Each call replies `result`. */
export const FEATURES: ReadonlyArray<{ title: string; before?: string; step: string; result?: unknown }> = [
  { title: "only changes its state", step: "plain" },
  { title: "has an idempotency key", step: "key" },
  { title: "is a duplicate", before: "key", step: "key" },
  { title: "emits an event", step: "event" },
  { title: "sends a cast", step: "cast" },
  { title: "requests a durable action", step: "action" },
  { title: "sets a timer", step: "setTimer", result: "set" },
  { title: "sets a timer whose id comes from the state", step: "numberedTimer", result: "set" },
  { title: "replaces a timer", before: "setTimer", step: "setTimer", result: "set" },
  { title: "cancels a timer", before: "setTimer", step: "cancelTimer", result: true },
  { title: "adds a job", step: "addJob", result: "added" },
  { title: "resubmits a job", before: "addJob", step: "addJob", result: "resubmitted" },
  { title: "adds a delayed job that exists", before: "delayJob", step: "delayJob", result: "ignored" },
  { title: "starts a workflow", step: "start", result: "started" },
  { title: "starts a workflow that exists", before: "start", step: "start", result: "started" },
  { title: "moves a unique key", step: "insert" },
  { title: "reads an index", step: "find", result: 0 },
  { title: "reads three keys that depend on each other", before: "writeLinks", step: "followLinks", result: 3 },
  { title: "reads a range", before: "writeLinks", step: "listLinks", result: 3 },
  { title: "creates a server with callTx", step: "callTx", result: 1 },
  { title: "calls an existing server with callTx", before: "callTx", step: "callTx", result: 2 },
  { title: "does four things", step: "four", result: ["set", "added", "started", 1] },
  { title: "repeats four things", before: "four", step: "four", result: ["set", "resubmitted", "started", 2] }
]

const handle = Effect.fnUntraced(function*({ id, step }: { id: string; step: string }, { count }: { count: number }) {
  const result = JSON.stringify([yield* Effect.orDie(STEPS[step]!(id, count))])
  const state = step === "insert" ? { count: count + 1, name: id } : { count: count + 1 }
  return { result, state, actions: step === "action" ? [Entity.action("Send", id)] : [] }
})

export const entity = Entity.behaviour({
  init: Effect.succeed({ count: 0 }),
  handlers: {
    Call: (message, state) =>
      Effect.map(handle(message, state), (next) => DgenServer.reply(next.result, next.state, next.actions)),
    Cast: (message, state) =>
      Effect.map(handle(message, state), (next) => DgenServer.noReply(next.state, next.actions)),
    Expire: (_, state) => DgenServer.noReply(state)
  }
})

export const layerHosts = Layer.merge(
  Layer.provide(Entity.layerHost(entity), Entity.layerActions({ Send: () => Effect.void })),
  Total.layerHost(total)
)

/** Makes `count` concurrent calls to `servers` servers, and returns their distinct replies. */
export const callAll = (step: string, prefix: string, count: number, servers = 1) =>
  Effect.forEach(Array(count).keys(), (n) => {
    const id = `${prefix} ${n}`
    const options = { timeout: "1 minute", ...step === "key" ? { idempotencyKey: id } : {} } as const
    return Effect.flatMap(
      Entity.client({ tuid: [n % servers] }),
      (client) => client.call("Call", { step, id }, options)
    )
  }, { concurrency: 256 }).pipe(Effect.map((replies) => [...new Set(replies)]))
