/** The live data of the page. All of it shares one WebSocket, whose pings detect a process that has stopped answering. */
import { Layer, Stream } from "effect"
import * as DgenProxy from "effect-dgen/DgenProxy"
import { Atom, AtomRpc } from "effect/reactivity"
import { RpcClient, RpcSerialization } from "effect/rpc"
import { Socket } from "effect/socket"
import { type ConversationId, Rpcs, type Tokens } from "./protocol.ts"

export class Client extends AtomRpc.Service<Client>()("Client", {
  group: Rpcs,
  protocol: RpcClient.layerProtocolSocket({ pingInterval: "1 second", pingTimeout: "2 seconds" }).pipe(
    Layer.provide([Socket.layerWebSocket("/rpc", { openTimeout: "3 seconds" }), RpcSerialization.layerJson]),
    Layer.provide(Socket.layerWebSocketConstructorGlobal)
  )
}) {}

export const organisationAtom = Atom.family((tuid: ConversationId[0]) =>
  Client.runtime.atom(DgenProxy.follow(Client.useSync((rpc) => rpc("Organisation.stateChanges", { tuid }))))
)

export const conversationAtom = Atom.family((tuid: ConversationId) =>
  Client.runtime.atom(DgenProxy.follow(Client.useSync((rpc) => rpc("Conversation.stateChanges", { tuid }))))
)

const NO_DRAFT: typeof Tokens.Type = { draftId: "", text: "" }

const append = (draft: typeof Tokens.Type, tokens: typeof Tokens.Type) =>
  tokens.draftId === draft.draftId ? { ...draft, text: draft.text + tokens.text } : tokens

/** The text of the latest draft. */
export const draftAtom = Atom.family((tuid: ConversationId) =>
  Client.runtime.atom(
    DgenProxy.follow((start) => Client.useSync((rpc) => rpc("Conversation.events", { tuid, ...start }))).pipe(
      Stream.scan(() => NO_DRAFT, (draft, { events, expired }) => events.reduce(append, expired ? NO_DRAFT : draft))
    )
  )
)
