import { DgenServer, StateCodec } from "effect-dgen"

/** What an old process gets when it reads a state that a new one has migrated. */
export const newerState = new StateCodec.StateError({
  operation: "decode",
  reason: "NewerVersion",
  field: "",
  problem: "it has version 2"
})

export const newerEvent = new DgenServer.UndecodableEvent({
  server: "Cart",
  tuid: "[1]",
  cursor: "1",
  reason: "NewerVersion",
  problem: "it has version 2"
})
