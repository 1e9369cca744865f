/** Context references that most fibers do not have. */
import * as Context from "effect/Context"

/** Returns a reference whose value is `undefined` unless it is provided. */
export const optionalReference = <A>(name: string): Context.Reference<A | undefined> =>
  Context.Reference<A | undefined>(`effect-dgen/${name}`, { defaultValue: () => undefined })
