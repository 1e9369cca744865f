/** The event log methods of clients and handles. */
import type { ClientTarget } from "../client/target.ts"
import type * as Erased from "../definition/erased.ts"
import { emit } from "./emit.ts"
import { streamEvents } from "./read.ts"

export const makeEventClient = (target: ClientTarget): Pick<Erased.Client, "emit" | "events"> => ({
  emit: (event: unknown) => emit(target, event),
  events: (options?: unknown) => streamEvents(target, options)
})
