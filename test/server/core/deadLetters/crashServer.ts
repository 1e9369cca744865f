/**
 * Fixture for the suites of hostile errors and throwing observers. Its handlers throw the hostile value that the
 * payload names.
 */
import { Effect, Schema } from "effect"
import { hostileValues } from "../../../support/hostileValues.ts"
import * as DgenServer from "../../hostable.ts"
import { fastRestart } from "../../support.ts"

const namePayload = { payload: Schema.String }

export class CrashServer extends DgenServer.Service<CrashServer>()("CrashServer", {
  state: Schema.Struct({ handled: Schema.Int }),
  messages: {
    CrashCall: DgenServer.call(namePayload),
    CrashCast: DgenServer.cast(namePayload),
    CrashInfo: DgenServer.info(namePayload),
    CrashLocked: DgenServer.call({ ...namePayload, locks: true }),
    CrashAction: DgenServer.call(namePayload),
    Stop: DgenServer.call(namePayload),
    Ping: DgenServer.call({ success: Schema.Int })
  },
  actions: { Throw: Schema.String, Done: Schema.String }
}) {}

const throwHostileValue = (name: string): never => {
  throw hostileValues[name]!()
}

export const crashBehaviour = CrashServer.behaviour({
  init: Effect.succeed({ handled: 0 }),
  handlers: {
    CrashCall: throwHostileValue,
    CrashCast: throwHostileValue,
    CrashInfo: throwHostileValue,
    CrashLocked: (_, state) => DgenServer.lock(state),
    CrashAction: (name, { handled }) =>
      DgenServer.reply(undefined, { handled: handled + 1 }, [
        CrashServer.action("Done", name),
        CrashServer.action("Throw", name)
      ]),
    Stop: (name, state) => DgenServer.stop(hostileValues[name]!(), state),
    Ping: (_, { handled }) => DgenServer.reply(handled + 1, { handled: handled + 1 })
  }
})

/**
 * Starts the server. `onAction` is called for each `Done` action, and `onDeadLetter` before the dead-letter handler
 * throws.
 */
export const startCrashServer = (
  options: DgenServer.Options = {},
  { onDeadLetter = () => {}, onAction = () => {} }: {
    readonly onAction?: (name: string) => void
    readonly onDeadLetter?: (letter: DgenServer.DeadLetter) => void
  } = {}
) =>
  CrashServer.start(crashBehaviour, { ...fastRestart, tuid: ["CrashServer"], ...options }).pipe(
    Effect.provide([
      CrashServer.layerActions({
        Throw: (name) => Effect.sync(() => throwHostileValue(name)),
        Done: (name) => Effect.sync(() => onAction(name))
      }),
      CrashServer.layerLocked({ CrashLocked: (name) => Effect.sync(() => throwHostileValue(name)) }),
      CrashServer.layerDeadLetter((letter) =>
        Effect.sync(() => {
          onDeadLetter(letter)
          throwHostileValue(String(letter.payload))
        })
      )
    ])
  )
