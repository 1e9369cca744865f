/** The recipes of docs/guides/migrations.md. Each has an old and a new application version, which host the same definition. */
import { Effect, Layer, Schema } from "effect"
import { DgenServer } from "effect-dgen"

const String = Schema.String
const text = { payload: { text: String } }
const Read = DgenServer.call({ success: Schema.Json })

/** Message handlers by tag. */
type Handlers = { readonly [tag: string]: (payload: any, state: any) => unknown }

/** Reports a run of a durable action to the parent process. */
const actionRun = (run: object) => Effect.sync(() => void process.send?.({ actionRun: run }))

interface AppVersion {
  readonly definition: any
  readonly host: Layer.Layer<never, unknown, any>
}

const makeVersion = (
  state: any,
  messages: any,
  handlers: Handlers,
  init: unknown,
  actions: { readonly [tag: string]: any } = {}
): AppVersion => {
  const definition: any = class
    extends DgenServer.Service<any>()("Recipe", { hosted: true, state, messages, actions })
  {}
  const behaviour = definition.behaviour({ init: Effect.succeed(init), handlers })
  const runs = Object.fromEntries(
    Object.keys(actions).map((tag) => [tag, (payload: unknown) => actionRun({ tag, payload })])
  )
  const host: Layer.Layer<never, unknown, any> = definition.layerHost(behaviour)
  return {
    definition,
    host: Object.keys(actions).length === 0 ? host : host.pipe(Layer.provide(definition.layerActions(runs)))
  }
}

const replyWithState = (_: unknown, state: unknown) => DgenServer.reply(state, state)
const add = ({ text }: { readonly text: string }, state: any) =>
  DgenServer.noReply({ ...state, lines: [...state.lines, text] })

const Lines = Schema.Struct({ name: String, lines: Schema.Array(String) })
const first = { name: "Ada Lovelace", lines: [] }

/** Returns the base version. Its state has a name and lines, and each `Add` appends a line. */
const lines = (): AppVersion =>
  makeVersion(Lines, { Add: DgenServer.cast(text), Read }, { Add: add, Read: replyWithState }, first)

/** Returns the base version with an additional `Clear` message. */
const withClear = (): AppVersion =>
  makeVersion(
    Lines,
    { Add: DgenServer.cast(text), Read, Clear: DgenServer.cast() },
    { Add: add, Read: replyWithState, Clear: (_, state) => DgenServer.noReply({ ...state, lines: [] }) },
    first
  )

/** Returns the base version with a durable action that each `Add` requests. */
const withDurableAction = (): AppVersion =>
  makeVersion(
    Lines,
    { Add: DgenServer.cast(text), Read },
    {
      Add: ({ text }, state) =>
        DgenServer.noReply({ ...state, lines: [...state.lines, text] }, [
          { server: "Recipe", tag: "Notify", payload: { text } }
        ]),
      Read: replyWithState
    },
    first,
    { Notify: DgenServer.durable({ payload: text.payload }) }
  )

/** Returns a version whose state is migrated from the base version by `step`. */
const withMigration = <S extends Schema.Codec<any, any, never, never>>(
  schema: S,
  step: (old: typeof Lines.Type) => S["Type"],
  addTo: (text: string, state: any) => unknown
): AppVersion =>
  makeVersion(
    DgenServer.versions(Lines).to(schema, step),
    { Add: DgenServer.cast(text), Read },
    { Add: ({ text }, state) => DgenServer.noReply(addTo(text, state) as object), Read: replyWithState },
    step(first)
  )

export const recipes: { readonly [name: string]: { readonly old: () => AppVersion; readonly new: () => AppVersion } } =
  {
    "adding an optional state field": {
      old: lines,
      new: () =>
        makeVersion(
          Schema.Struct({ ...Lines.fields, note: Schema.optional(String) }),
          { Add: DgenServer.cast(text), Read },
          {
            Add: ({ text }, state) => DgenServer.noReply({ ...state, lines: [...state.lines, text], note: text }),
            Read: replyWithState
          },
          first
        )
    },
    "adding a required state field": {
      old: lines,
      new: () =>
        withMigration(
          Schema.Struct({ ...Lines.fields, currency: String }),
          (old) => ({ ...old, currency: "EUR" }),
          (text, state) => ({ ...state, lines: [...state.lines, text] })
        )
    },
    "removing a state field": {
      old: lines,
      new: () =>
        withMigration(
          Schema.Struct({ lines: Schema.Array(String) }),
          (old) => old,
          (text, state) => ({ lines: [...state.lines, text] })
        )
    },
    "renaming a state field": {
      old: lines,
      new: () =>
        withMigration(
          Schema.Struct({ name: String, items: Schema.Array(String) }),
          (old) => ({ ...old, items: old.lines }),
          (text, state) => ({ ...state, items: [...state.items, text] })
        )
    },
    "splitting a state field": {
      old: lines,
      new: () =>
        withMigration(
          Schema.Struct({ first: String, last: String, lines: Schema.Array(String) }),
          (old) => {
            const [first = "", ...rest] = old.name.split(" ")
            return { ...old, first, last: rest.join(" ") }
          },
          (text, state) => ({ ...state, lines: [...state.lines, text] })
        )
    },
    "changing the type of a state field": {
      old: lines,
      new: () =>
        withMigration(
          Schema.Struct({ name: String, lines: Schema.Record(String, Schema.Int) }),
          (old) => ({ ...old, lines: Object.fromEntries(old.lines.map((line) => [line, 1])) }),
          (text, state) => ({ ...state, lines: { ...state.lines, [text]: (state.lines[text] ?? 0) + 1 } })
        )
    },
    "adding a message": {
      old: lines,
      new: withClear
    },
    "removing a message": { old: withClear, new: lines },
    "adding a payload field": {
      old: lines,
      new: () =>
        makeVersion(
          Lines,
          { Add: DgenServer.cast({ payload: { text: String, times: Schema.optional(Schema.Int) } }), Read },
          {
            Add: ({ text, times = 1 }, state) =>
              DgenServer.noReply({ ...state, lines: [...state.lines, ...Array.from({ length: times }, () => text)] }),
            Read: replyWithState
          },
          first
        )
    },
    "renaming a payload field": {
      old: lines,
      // The new version sends and reads both field names.
      new: () =>
        makeVersion(
          Lines,
          { Add: DgenServer.cast({ payload: { text: String, line: Schema.optional(String) } }), Read },
          { Add: ({ line, text }, state) => add({ text: line ?? text }, state), Read: replyWithState },
          first
        )
    },
    "adding a reply field": {
      old: () =>
        makeVersion(
          Lines,
          {
            Add: DgenServer.cast(text),
            Read,
            Count: DgenServer.call({ success: Schema.Struct({ lines: Schema.Int }) })
          },
          {
            Add: add,
            Read: replyWithState,
            Count: (_, state) => DgenServer.reply({ lines: state.lines.length }, state)
          },
          first
        ),
      new: () =>
        makeVersion(
          Lines,
          {
            Add: DgenServer.cast(text),
            Read,
            Count: DgenServer.call({ success: Schema.Struct({ lines: Schema.Int, last: Schema.optional(String) }) })
          },
          {
            Add: add,
            Read: replyWithState,
            Count: (_, state) => DgenServer.reply({ lines: state.lines.length, last: state.lines.at(-1) }, state)
          },
          first
        )
    },
    "adding a durable action": {
      old: lines,
      new: withDurableAction
    },
    "removing a durable action": { old: withDurableAction, new: lines }
  }
