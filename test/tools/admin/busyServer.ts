/** Server definition shared by the scan tests and `busyChild.ts`. */
import { Schema } from "effect"
import { DgenServer } from "effect-dgen"

export class Journal extends DgenServer.Service<Journal>()("Journal", {
  hosted: true,
  state: Schema.Int,
  messages: { Write: DgenServer.cast({ payload: { text: Schema.String } }) }
}) {}
