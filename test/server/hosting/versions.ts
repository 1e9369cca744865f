/** Fixture: application versions of one hosted definition. Each handler records the process that ran it. */
import { Effect, Layer, Schema } from "effect"
import { DgenServer } from "effect-dgen"

const Lines = Schema.Array(Schema.String)
const V1 = Schema.Struct({ lines: Lines })
const V2 = Schema.Struct({ entries: Lines })

const messages = {
  /** Appends a line, and replies with the name of the process. */
  Add: DgenServer.call({ payload: Schema.String, success: Schema.String, transactional: true }),
  Note: DgenServer.cast({ payload: Schema.String }),
  Hint: DgenServer.info({ payload: Schema.String }),
  Read: DgenServer.call({ success: Lines }),
  /** Appends a line under the lock, and replies with the name of the process. */
  Work: DgenServer.call({ payload: Schema.String, success: Schema.String, locks: true }),
  /** Calls `Add` of the given server in its own transaction. */
  Forward: DgenServer.call({ payload: Schema.String, success: Schema.String })
} as const

const newMessages = { ...messages, Sign: DgenServer.call({ success: Schema.String }) } as const

const SHAPES = {
  old: { field: "lines", state: V1, messages },
  /** The same state, and one more message. */
  newMessage: { field: "lines", state: V1, messages: newMessages },
  /** Differs from `old` only in a filter, which no checksum covers. */
  strict: {
    field: "lines",
    state: V1,
    messages: {
      ...messages,
      Note: DgenServer.cast({ payload: Schema.String.check(Schema.makeFilter((line) => line.length < 5)) })
    }
  },
  newState: {
    field: "entries",
    state: DgenServer.versions(V1).to(V2, ({ lines }) => ({ entries: lines })),
    messages: newMessages
  },
  brokenMigration: {
    field: "entries",
    state: DgenServer.versions(V1).to(V2, () => {
      throw new Error("a bug in the migration")
    }),
    messages
  }
}

/** All versions have the types of this definition. */
export class AnyDiary
  extends DgenServer.Service<AnyDiary>()("Diary", { hosted: true, state: V1, messages: newMessages })
{}

export type Version = keyof typeof SHAPES

/** Returns the definition and the host of a process. `locked` runs in the locked handler of `Work`. */
export const makeVersion = (version: Version, process: string, locked: Effect.Effect<unknown> = Effect.void) => {
  const { field, messages, state } = SHAPES[version] as {
    field: "lines"
    state: typeof V1
    messages: typeof newMessages
  }
  const Diary: typeof AnyDiary = class
    extends DgenServer.Service<AnyDiary>()("Diary", { hosted: true, state, messages })
  {}
  const append = (line: string, state: typeof V1.Type) => ({ [field]: [...state[field], line] })
  const sign = { Sign: (_: unknown, state: typeof V1.Type) => DgenServer.reply(process, state) }
  const behaviour: DgenServer.Behaviour<AnyDiary, DgenServer.TransactionError> = Diary.behaviour({
    init: Effect.succeed({ [field]: [] }),
    handlers: {
      Add: (line, state) => DgenServer.reply(process, append(line, state)),
      Note: (line, state) => DgenServer.noReply(append(line, state)),
      Hint: (line, state) => DgenServer.noReply(append(line, state)),
      Read: (_, state) => DgenServer.reply(state[field], state),
      Work: (_, state) => DgenServer.lock(state),
      Forward: (id, state) =>
        Effect.map(behaviour.callTx("Add", "forwarded", { tuid: [id] }), (by) => DgenServer.reply(by, state)),
      ...("Sign" in messages ? sign : {} as typeof sign)
    }
  })
  const work = Diary.layerLocked({
    Work: (line, state) => Effect.as(locked, DgenServer.reply(process, append(line, state)))
  })
  const layerHost = (options: DgenServer.HostOptions = {}) =>
    Layer.fresh(Diary.layerHost(behaviour, { lockTimeout: "5 seconds", ...options }).pipe(Layer.provide(work)))
  return { Diary, behaviour, layerHost }
}
