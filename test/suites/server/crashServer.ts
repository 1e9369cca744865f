/** The server that the suites of hostile errors and of throwing observers run: it dies of what a test puts under a name. */
import { Effect, Schema } from "effect"
import { hostileValues } from "../../support/hostileValues.ts"
import * as DgenServer from "./hostable.ts"
import { fastRestart } from "./support.ts"

const namePayload = { payload: Schema.String }

export class Bomb extends DgenServer.Service<Bomb>()("Bomb", {
  state: Schema.Struct({ handled: Schema.Int }),
  messages: {
    Boom: DgenServer.call(namePayload),
    Drop: DgenServer.cast(namePayload),
    Hint: DgenServer.info(namePayload),
    Hold: DgenServer.call({ ...namePayload, locks: true }),
    Act: DgenServer.call(namePayload),
    Leave: DgenServer.call(namePayload),
    Ping: DgenServer.call({ success: Schema.Int })
  },
  actions: { Burst: Schema.String, Done: Schema.String }
}) {}

const throwHostileValue = (name: string): never => {
  throw hostileValues[name]!()
}

export const crashBehaviour = Bomb.behaviour({
  init: Effect.succeed({ handled: 0 }),
  handlers: {
    Boom: throwHostileValue,
    Drop: throwHostileValue,
    Hint: throwHostileValue,
    Hold: (_, state) => DgenServer.lock(state),
    Act: (name, { handled }) =>
      DgenServer.reply(undefined, { handled: handled + 1 }, [Bomb.action("Done", name), Bomb.action("Burst", name)]),
    Leave: (name, state) => DgenServer.stop(hostileValues[name]!(), state),
    Ping: (_, { handled }) => DgenServer.reply(handled + 1, { handled: handled + 1 })
  }
})

/** Starts the server; `done` hears of actions, `buried` of dead letters before their handler dies. */
export const startCrashServer = (
  options: DgenServer.Options = {},
  { onDeadLetter = () => {}, onAction = () => {} }: {
    readonly onAction?: (name: string) => void
    readonly onDeadLetter?: (letter: DgenServer.DeadLetter) => void
  } = {}
) =>
  Bomb.start(crashBehaviour, { ...fastRestart, tuid: ["Bomb"], ...options }).pipe(
    Effect.provide([
      Bomb.layerActions({
        Burst: (name) => Effect.sync(() => throwHostileValue(name)),
        Done: (name) => Effect.sync(() => onAction(name))
      }),
      Bomb.layerLocked({ Hold: (name) => Effect.sync(() => throwHostileValue(name)) }),
      Bomb.layerDeadLetter((letter) =>
        Effect.sync(() => {
          onDeadLetter(letter)
          throwHostileValue(String(letter.payload))
        })
      )
    ])
  )
