// A server's state as a collapsible tree. A large branch is read when it is opened, one part at a time.
import type { ComponentChildren } from "preact"
import { useState } from "preact/hooks"
import type { ServerPage } from "../../../queries/server.ts"
import type { StateEntry, StatePart } from "../../../queries/state.ts"
import { queryPath, usePolled } from "../../api.ts"
import { Button, Card, Loading, StoredText } from "../../components.tsx"
import { bytes, plural, storedValue } from "../../format.ts"
import { addressOf } from "./shared.tsx"

/** Each request for a part reads the whole state. Only the root of a small state is therefore polled at the usual rate. */
const SLOW_POLL_MILLIS = 30_000
const SMALL_STATE_BYTES = 100_000

/** A top-level branch with at most this many entries starts open. */
const MAX_OPEN_ENTRIES = 10

export const State = ({ data }: { readonly data: ServerPage }) => {
  const [isJson, setJson] = useState(false)
  const { state, stateSize, stateSizeLimit, stateVersion } = data.server
  if (state === undefined) {
    return (
      <Card title="State">
        <p class="empty">No state.</p>
      </Card>
    )
  }
  const size = stateSize === undefined ? "" : `${bytes(stateSize)} of at most ${bytes(stateSizeLimit)} · `
  return (
    <Card
      title="State"
      note={`${size}version ${stateVersion}`}
      actions={<Button small onPress={() => setJson(!isJson)}>{isJson ? "Show as a tree" : "Show as JSON"}</Button>}
    >
      {isJson ?
        <StoredText label="State" text={storedValue(state)} /> :
        (
          <div class="tree" role="group" aria-label="State" tabIndex={0}>
            <Part address={addressOf(data)} path={[]} isSmall={(stateSize ?? 0) < SMALL_STATE_BYTES} />
          </div>
        )}
    </Card>
  )
}

interface PartProps {
  readonly address: ReturnType<typeof addressOf>
  readonly path: ReadonlyArray<string>
  readonly cursor?: string
  readonly isSmall?: boolean
}

/** One page of the entries at `path`, and the following pages once the user asks for them. */
const Part = ({ address, cursor, isSmall = false, path }: PartProps) => {
  const url = queryPath("state", { ...address, path: JSON.stringify(path), cursor })
  const { data, failed } = usePolled<StatePart>(url, isSmall ? undefined : SLOW_POLL_MILLIS)
  const [isContinued, setContinued] = useState(false)
  if (data === undefined) return <Loading failed={failed} />
  const nextPart = (next: string) =>
    isContinued
      ? <Part address={address} path={path} cursor={next} />
      : <Button small onPress={() => setContinued(true)}>Show more</Button>
  return (
    <>
      {data.entries.length === 0 ? <div class="leaf muted">empty</div> : null}
      {data.entries.map((entry) => <Entry key={entry.key} address={address} path={path} entry={entry} />)}
      {data.cursor === undefined ? null : nextPart(data.cursor)}
    </>
  )
}

const summarize = ({ count, kind }: Extract<StateEntry, { _tag: "Large" }>): string => {
  if (count === undefined) return "long text"
  return kind === "array" ? plural(count, "item") : plural(count, "entry", "entries")
}

const Entry = ({ address, entry, path }: PartProps & { readonly entry: StateEntry }) => {
  switch (entry._tag) {
    case "Shown":
      return <Json name={entry.key} value={entry.value} isTop={path.length === 0} />
    case "NotShown":
      return (
        <Leaf name={entry.key}>
          <span class="muted">{storedValue(entry.value)}</span>
        </Leaf>
      )
    case "Large":
      return (
        <Branch name={entry.key} summary={summarize(entry)} startsOpen={false}>
          <Part address={address} path={[...path, entry.key]} />
        </Branch>
      )
  }
}

const Json = (
  { isTop = false, name, value }: {
    readonly name: string | undefined
    readonly value: unknown
    readonly isTop?: boolean
  }
) => {
  const entries = typeof value === "object" && value !== null ? Object.entries(value) : []
  if (entries.length === 0) {
    return (
      <Leaf name={name}>
        <span class={`json-${typeof value}`}>{JSON.stringify(value)}</span>
      </Leaf>
    )
  }
  const isPreview = !Array.isArray(value)
  const summary = isPreview ? JSON.stringify(value) : plural(entries.length, "item")
  return (
    <Branch
      name={name}
      summary={summary}
      isPreview={isPreview}
      startsOpen={isTop && entries.length <= MAX_OPEN_ENTRIES}
    >
      {entries.map(([key, item]) => <Json key={key} name={key} value={item} />)}
    </Branch>
  )
}

const Leaf = ({ children, name }: { readonly name: string | undefined; readonly children: ComponentChildren }) => (
  <div class="leaf">{name === undefined ? null : `${name}: `}{children}</div>
)

/** Mounts its children only while it is open, so that a closed branch reads nothing. */
const Branch = (props: {
  readonly name: string | undefined
  readonly summary: string
  /** Whether the summary shows the content itself, and not its size. */
  readonly isPreview?: boolean
  readonly startsOpen: boolean
  readonly children: ComponentChildren
}) => {
  const [isOpen, setOpen] = useState(props.startsOpen)
  return (
    <details open={isOpen} onToggle={(event) => setOpen(event.currentTarget.open)}>
      <summary>
        {props.name} <span class={props.isPreview ? "muted preview" : "muted"}>{props.summary}</span>
      </summary>
      {isOpen ? <div class="branch">{props.children}</div> : null}
    </details>
  )
}
