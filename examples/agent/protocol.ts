/** What the page and the servers share. It imports nothing of Node.js. */
import { Effect, Schema } from "effect"
import * as DgenProxy from "effect-dgen/DgenProxy"
import * as Protocol from "effect-dgen/Protocol"

export const TOKEN_BUDGET = 20_000

export const OrganisationId = Schema.Literals(["acme", "globex"])
export const ConversationId = Schema.Tuple([OrganisationId, Schema.String.check(Schema.isPattern(/^[\w-]{1,40}$/))])
export type ConversationId = typeof ConversationId.Type

export const Transfer = Schema.Struct({ to: Schema.String, cents: Schema.Int.check(Schema.isGreaterThan(0)) })

export const Entry = Schema.Struct({
  id: Schema.String,
  role: Schema.Literals(["user", "assistant", "notice"]),
  text: Schema.String,
  payment: Schema.optionalKey(Schema.Struct({
    transfer: Transfer,
    deadline: Schema.Finite,
    status: Schema.Literals([
      "awaiting",
      "approved",
      "declined",
      "expired",
      "cancelled",
      "paying",
      "paid",
      "unconfirmed"
    ])
  }))
})
export type Entry = typeof Entry.Type

export const ConversationState = Schema.Struct({
  transcript: Schema.Array(Entry),
  /** The execution that is answering. */
  executionId: Schema.NullOr(Schema.String),
  /** The request to the model whose tokens the page shows. Each attempt has a new id. */
  draftId: Schema.NullOr(Schema.String)
})

export const Tokens = Schema.Struct({ draftId: Schema.String, text: Schema.String })

export const OrganisationState = Schema.Struct({
  tokensLeft: Schema.Int,
  recent: Schema.Array(Schema.Struct({ id: Schema.String, title: Schema.String }))
})

export class Refused extends Schema.TaggedError<Refused>()("Refused", { message: Schema.String }) {}

export const publicMessages = {
  Ask: Protocol.call({ payload: { text: Schema.String.check(Schema.isBetweenLength(1, 4_000)) }, error: Refused }),
  Decide: Protocol.call({ payload: { entryId: Schema.String, approved: Schema.Boolean }, error: Refused }),
  Stop: Protocol.call({ payload: { executionId: Schema.String } })
}

// The example has no login. An application needs an authorization middleware, and takes the organisation from it.
export const Rpcs = DgenProxy.toRpcGroup(Protocol.make("Conversation", { messages: publicMessages }), {
  messages: ["Ask", "Decide", "Stop"],
  views: { state: ConversationState },
  events: Tokens,
  tuid: { schema: ConversationId, toTuid: (id) => id },
  authorization: "public",
  idempotencyKey: DgenProxy.idempotencyKeyFromHeader(Effect.succeed("guest"))
}).merge(DgenProxy.toRpcGroup(Protocol.make("Organisation", { messages: {} }), {
  views: { state: OrganisationState },
  tuid: { schema: OrganisationId, toTuid: (id) => [id] },
  authorization: "public"
}))
