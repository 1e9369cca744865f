// The dashboard's form with which an operator casts a hand-written message to a server. It offers the casts in the
// definition's manifest, and shows their fields. It only checks that the payload is JSON, and `servers.cast` validates the rest.
import { useLayoutEffect, useState } from "preact/hooks"
import type { PayloadOutline, ServerPage } from "../../../queries/server.ts"
import { queryPath, usePolled } from "../../api.ts"
import { MutationButton, type SetFields } from "../../mutationButton.tsx"
import { addressOf, ServerName, serverName } from "./shared.tsx"

type Cast = NonNullable<ServerPage["server"]["manifest"]>["messages"][number]

export const CastButton = ({ data }: { readonly data: ServerPage }) => {
  const { definition, manifest } = data.server
  const casts = manifest?.messages.filter(({ kind }) => kind === "cast") ?? []
  return casts.length === 0 ? null : (
    <MutationButton
      large
      verb="Cast"
      question={`Cast a message to ${serverName(data)}`}
      body={{ operation: "servers.cast", ...addressOf(data) }}
      form={(set) => <CastForm definition={definition} casts={casts} set={set} />}
    >
      The message will be added to the queue of <ServerName data={data} />.
    </MutationButton>
  )
}

/**
 * Returns a function that gives each message of one dialog its idempotency key. A message that is sent again after a lost
 * response has the same key. A changed message needs another one, or the server would drop it.
 */
const makeKeys = () => {
  const keys = new Map<string, string>()
  return (tag: string, payload: unknown): string => {
    const message = JSON.stringify([tag, payload])
    // `crypto.randomUUID` does not exist on a page that is served over plain HTTP.
    if (!keys.has(message)) keys.set(message, `dashboard-${crypto.getRandomValues(new BigUint64Array(2)).join("-")}`)
    return keys.get(message)!
  }
}

const OUTLINE_POLL_MILLIS = 60_000

const Outline = ({ definition, tag }: { readonly definition: string; readonly tag: string }) => {
  const { data } = usePolled<PayloadOutline>(queryPath("payload", { definition, tag }), OUTLINE_POLL_MILLIS)
  return data?.outline === undefined ? null : (
    <>
      {tag} takes <code>{data.outline}</code>
    </>
  )
}

const CastForm = ({ casts, definition, set }: {
  readonly definition: string
  readonly casts: ReadonlyArray<Cast>
  readonly set: SetFields<"servers.cast">
}) => {
  const [tag, setTag] = useState(casts[0]!.tag)
  const [text, setText] = useState("")
  const [problem, setProblem] = useState("")
  const [keyOf] = useState(makeKeys)
  const onChange = (tag: string, text: string) => {
    setTag(tag)
    setText(text)
    try {
      const payload: unknown = text.trim() === "" ? undefined : JSON.parse(text)
      set({ tag, payload, idempotencyKey: keyOf(tag, payload) })
      setProblem("")
    } catch (cause) {
      set(undefined)
      setProblem(cause instanceof Error ? cause.message : String(cause))
    }
  }
  // A cast without a payload needs no input.
  useLayoutEffect(() => onChange(tag, text), [])
  return (
    <div class="fields">
      <label>
        <span>Message</span>
        <select data-first="" value={tag} onChange={(event) => onChange(event.currentTarget.value, text)}>
          {casts.map((cast) => <option key={cast.tag}>{cast.tag}</option>)}
        </select>
      </label>
      <p id="payload-fields" class="muted">
        {casts.some((cast) => cast.tag === tag && cast.hasPayload)
          ? <Outline definition={definition} tag={tag} />
          : `${tag} takes no payload.`}
      </p>
      <label>
        <span>Payload, as JSON</span>
        <textarea
          class="mono"
          rows={6}
          spellcheck={false}
          value={text}
          aria-invalid={problem !== ""}
          aria-describedby="payload-fields payload-problem"
          onInput={(event) => onChange(tag, event.currentTarget.value)}
        />
      </label>
      <p id="payload-problem" class="field-problem">{problem}</p>
    </div>
  )
}
