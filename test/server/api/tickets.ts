/** Fixture: a definition that stores a customer's text in every kind of row, and a search for such text. */
import { Effect, Layer, Schedule, Schema } from "effect"
import { DgenServer } from "effect-dgen"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { fastRestart, rowsUnder } from "../support.ts"

export class Ticket extends DgenServer.Service<Ticket>()("Ticket", {
  hosted: true,
  state: Schema.Array(Schema.String),
  events: Schema.String,
  indexes: { text: DgenServer.index((comments) => comments.map((text) => [text])) },
  messages: {
    Comment: DgenServer.call({ payload: Schema.String, success: Schema.String }),
    Crash: DgenServer.cast({ payload: Schema.String }),
    Refund: DgenServer.call({ payload: Schema.Array(Schema.String) }),
    Refunded: DgenServer.cast({ payload: DgenServer.ActionEnded(Schema.String) }),
    Work: DgenServer.call({ payload: Schema.String, locks: true }),
    /** Makes the tickets 0 and 1 of a customer send this message to each other forever. */
    Forward: DgenServer.cast({ payload: Schema.String }),
    Note: DgenServer.cast(),
    Close: DgenServer.call()
  },
  actions: {
    Pay: DgenServer.durable({
      payload: Schema.String,
      success: Schema.String,
      retry: Schedule.recurs(0),
      onEnd: "Refunded"
    })
  }
}) {}

const behaviour = Ticket.behaviour({
  init: Effect.succeed([]),
  handlers: {
    Comment: (text, comments) => Effect.as(Ticket.emitSelfTx(text), DgenServer.reply(text, [...comments, text])),
    Crash: (text) => Effect.die(new Error(text)),
    Refund: (texts, comments) => DgenServer.reply(undefined, comments, texts.map((text) => Ticket.action("Pay", text))),
    Refunded: (_, comments) => DgenServer.noReply(comments),
    Work: (_, comments) => DgenServer.lock(comments),
    Forward: (text, _, { tuid: [customer, number] }) =>
      Effect.as(Ticket.castTx("Forward", text, { tuid: [customer!, 1 - Number(number)] }), DgenServer.noReply([text])),
    Note: (_, comments) => DgenServer.noReply(comments),
    Close: () => DgenServer.reply(undefined, DgenServer.terminate)
  }
})

type SideEffect<E> = (text: string) => Effect.Effect<void, E>

/** Hosts the tickets. `pay` is the durable action, and `work` is the locked handler. */
export const layerTickets = (
  { pay = () => Effect.void, work = () => Effect.void }: { pay?: SideEffect<string>; work?: SideEffect<never> } = {}
) =>
  Ticket.layerHost(behaviour, { ...fastRestart, deadLetterThreshold: 1, lockTimeout: "1 hour", shutdownGrace: 0 }).pipe(
    Layer.provide([
      Ticket.layerActions({ Pay: (text) => Effect.as(pay(text), text) }),
      Ticket.layerLocked({ Work: (text) => Effect.as(work(text), DgenServer.reply(undefined, [text])) })
    ])
  )

/** Returns the keys of the tenant's rows whose key or value contains `text`. */
export const rowsContaining = Effect.fnUntraced(function*(text: string) {
  const rows = yield* rowsUnder((yield* CurrentTenant).prefix)
  return rows.filter(({ key, value }) => Buffer.concat([key, value]).includes(text))
    .map(({ key }) => Buffer.from(key).toString("latin1"))
})
