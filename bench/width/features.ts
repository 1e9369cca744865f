/** Workflows that use a mailbox, a place and a call. They are apart from `application.ts`, which `--beside` runs on 0.2 too. */
import { Effect, Exit, Layer, ManagedRuntime, Schedule, Schema } from "effect"
import { DgenServer, DgenWorkflow, DurableMailbox } from "effect-dgen"
import { Activity, DurableDeferred, Workflow } from "effect/workflow"
import { strictEqual } from "node:assert"
import { randomUUID } from "node:crypto"
import { countedTenant } from "../support/requests.ts"
import { Item, progress } from "./application.ts"

/** What effect-dgen and DBOS both offer. */
export interface Engine {
  /** The other methods work until the result is disposed of. Only `runInTurn` needs the queue. */
  readonly open: (options: { readonly hasQueue: boolean }) => Promise<AsyncDisposable>
  /** Starts a workflow that receives messages. Before each wait, `progress` emits its id and the number that it has got. */
  readonly beginConversation: (id: string) => Promise<unknown>
  readonly send: (id: string, items: ReadonlyArray<Item>) => Promise<unknown>
  readonly endConversation: (id: string) => Promise<unknown>
  /** Runs a workflow of one empty step, while no other workflow of `key` is in progress. */
  readonly runInTurn: (key: string) => Promise<unknown>
}

const idempotencyKey = ({ id }: { readonly id: string }) => id

/** A message without items ends the conversation. */
export const Message = Schema.Struct({ id: Schema.String, items: Schema.Array(Item) })

const Messages = DurableMailbox.make("messages", { payload: Message, idempotencyKey })

const Conversation = Workflow.make("Conversation", { payload: { id: Schema.String }, idempotencyKey })

const conversations = Conversation.toLayer(Effect.fnUntraced(function*({ id }) {
  for (let received = 0;; received++) {
    progress.emit(`${id} ${received}`)
    if ((yield* DurableMailbox.take(Messages)).items.length === 0) return
  }
}))

const Turn = Workflow.make("Turn", { payload: { id: Schema.String, key: Schema.String }, idempotencyKey }).annotate(
  DgenWorkflow.Limits,
  { concurrencyKey: ({ key }: { readonly key: string }) => key, maxInProgressPerConcurrencyKey: 1 }
)

const turns = Turn.toLayer(() => Activity.make({ name: "step", execute: Effect.void }))

const answerTo = (name: string) => DurableDeferred.make(name, { success: Schema.Int })

class Seats extends DgenServer.Service<Seats>()("Seats", {
  hosted: true,
  state: Schema.Int,
  messages: {
    Take: DgenServer.call({ payload: Schema.Int, success: Schema.Int }),
    TakeAndSignal: DgenServer.cast({ payload: { name: Schema.String, token: DurableDeferred.Token } })
  }
}) {}

const seats = Seats.layerHost(Seats.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Take: (count, sold) => DgenServer.reply(count, sold + count),
    TakeAndSignal: ({ name, token }, sold) =>
      Effect.as(
        Effect.orDie(DgenWorkflow.completeTx(answerTo(name), { token, exit: Exit.succeed(1) })),
        DgenServer.noReply(sold + 1)
      )
  }
}))

const tuid = ["hamlet"]

/** Each takes one seat. Like a call, `signal` waits without a slot. `activity` keeps its slot, and needs an idempotency key. */
const TAKE_SEAT = {
  call: (name: string) => Effect.orDie(DgenWorkflow.call({ name, server: Seats, tuid, message: "Take", payload: 1 })),
  signal: Effect.fnUntraced(function*(name: string) {
    const token = yield* DurableDeferred.token(answerTo(name))
    yield* DgenWorkflow.activityTx({ name, execute: Seats.castTx("TakeAndSignal", { name, token }, { tuid }) })
    return yield* DurableDeferred.await(answerTo(name))
  }),
  activity: (name: string) =>
    Activity.make({
      name,
      success: Schema.Int,
      execute: Effect.gen(function*() {
        const client = yield* Seats.client({ tuid })
        return yield* client.call("Take", 1, { idempotencyKey: yield* DgenWorkflow.idempotencyKey(name) })
      }).pipe(Effect.retry({ while: DgenServer.isRetryable, schedule: Schedule.spaced("5 seconds") }), Effect.orDie)
    })
}

const Booking = Workflow.make("Booking", {
  payload: { id: Schema.String, by: Schema.Literals(["call", "signal", "activity"]), count: Schema.Int },
  success: Schema.Int,
  idempotencyKey
})

const bookings = Booking.toLayer(Effect.fnUntraced(function*({ by, count }) {
  let taken = 0
  for (let seat = 0; seat < count; seat++) taken += yield* TAKE_SEAT[by](`seat ${seat}`)
  return taken
}))

export const openFeatures = async (url: string) => {
  const runtime = ManagedRuntime.make(
    Layer.mergeAll(conversations, turns, seats, bookings).pipe(
      Layer.provideMerge(DgenWorkflow.layer()),
      Layer.provideMerge(countedTenant(url))
    )
  )
  await runtime.context()
  const send: Engine["send"] = (key, items) =>
    runtime.runPromise(
      DurableMailbox.send(Messages, { workflow: Conversation, key, value: { id: randomUUID(), items } })
    )
  const engine: Engine = {
    // An idle worker does not poll, so it can run all the time.
    open: async () => ({ [Symbol.asyncDispose]: async () => {} }),
    beginConversation: (id) => runtime.runPromise(Conversation.execute({ id }, { discard: true })),
    send,
    endConversation: (id) => send(id, []).then(() => runtime.runPromise(Conversation.execute({ id }))),
    runInTurn: (key) => runtime.runPromise(Turn.execute({ id: randomUUID(), key }))
  }
  /** Runs a workflow that takes `count` seats, one after the other. */
  const book = async (by: keyof typeof TAKE_SEAT, count: number) =>
    strictEqual(await runtime.runPromise(Booking.execute({ id: randomUUID(), by, count })), count)
  return { book, engine }
}
