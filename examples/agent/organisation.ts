/** One server per organisation, with its budget and its recent conversations. Only `callTx` changes it. */
import { Effect, Schema } from "effect"
import { DgenServer } from "effect-dgen"
import { OrganisationState, TOKEN_BUDGET } from "./protocol.ts"

export class Organisation extends DgenServer.Service<Organisation>()("Organisation", {
  hosted: true,
  state: OrganisationState,
  messages: {
    Opened: DgenServer.call({ payload: { id: Schema.String, title: Schema.String }, transactional: true }),
    /** Replies with the tokens that are left. It never refuses, because the provider bills what the model has written. */
    Spend: DgenServer.call({ payload: Schema.Int, success: Schema.Int, transactional: true })
  }
}) {}

export const organisation = Organisation.behaviour({
  init: Effect.succeed({ tokensLeft: TOKEN_BUDGET, recent: [] }),
  handlers: {
    Opened: (opened, state) =>
      DgenServer.reply(undefined, { ...state, recent: [opened, ...state.recent].slice(0, 50) }),
    Spend: (tokens, state) =>
      DgenServer.reply(state.tokensLeft - tokens, { ...state, tokensLeft: state.tokensLeft - tokens })
  }
})

/** No message waits for this host. But without it, `deploy check` finds no code for the stored organisations. */
export const OrganisationHost = Organisation.layerHost(organisation)
