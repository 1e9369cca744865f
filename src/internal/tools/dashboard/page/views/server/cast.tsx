// The dashboard's form with which an operator casts a hand-written message to a server. It offers the casts in the
// definition's manifest, and shows their fields. It only checks that the payload is JSON, and `servers.cast` validates the rest.
import { useLayoutEffect, useState } from "preact/hooks"
import { findJsonLoss } from "../../../../admin/display/typedJson.ts"
import type { CastReceipt, PayloadOutline, ServerPage } from "../../../queries/server.ts"
import { queryPath, usePolled } from "../../api.ts"
import { absoluteTime } from "../../format.ts"
import { MutationButton, type SetFields } from "../../mutationButton.tsx"
import { sendCast, type UnansweredCast, unansweredCasts } from "./castKeys.ts"
import { addressOf, ServerName, serverName } from "./shared.tsx"

type Cast = NonNullable<ServerPage["server"]["manifest"]>["messages"][number]

export const CastButton = ({ data }: { readonly data: ServerPage }) => {
  const { manifest } = data.server
  const casts = manifest?.messages.filter(({ kind }) => kind === "cast") ?? []
  return casts.length === 0 ? null : (
    <MutationButton
      large
      verb="Cast"
      question={`Cast a message to ${serverName(data)}`}
      body={{ operation: "servers.cast", ...addressOf(data) }}
      send={sendCast}
      form={(set) => <CastForm address={addressOf(data)} casts={casts} set={set} />}
    >
      The message will be added to the queue of <ServerName data={data} />.
    </MutationButton>
  )
}

const DEFAULT_RETENTION_MILLIS = 24 * 3_600_000

/** Says until when the server recognizes the key of a message whose response was lost. */
const Unanswered = ({ cast: { definition, idempotencyKey, sentAt, tuid } }: { readonly cast: UnansweredCast }) => {
  const { data } = usePolled<CastReceipt>(queryPath("castReceipt", { definition, tuid, idempotencyKey }))
  return (
    <p class="hint" role="status" aria-label="Unanswered cast">
      This message was sent on {absoluteTime(sentAt)}, and no response has arrived yet. {data?.expiresAt === undefined
        ? `Sending it again from this tab is safe for the definition's idempotencyRetention, by default until ${
          absoluteTime(sentAt + DEFAULT_RETENTION_MILLIS)
        }.`
        : `The server has handled it. Sending it again from this tab is safe until ${absoluteTime(data.expiresAt)}.`}
      {" "}
      If you change the message or reload the page, it counts as a new message.
    </p>
  )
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

/** Returns the payload of a text, or why the text is not JSON or would be misread. */
const parsePayload = (text: string): { readonly payload?: unknown; readonly problem: string } => {
  try {
    if (text.trim() === "") return { problem: "" }
    const payload: unknown = JSON.parse(text)
    const loss = findJsonLoss(text)
    return loss === undefined ? { payload, problem: "" } : { problem: `The payload ${loss}.` }
  } catch (cause) {
    return { problem: cause instanceof Error ? cause.message : String(cause) }
  }
}

const CastForm = ({ address, casts, set }: {
  readonly address: ReturnType<typeof addressOf>
  readonly casts: ReadonlyArray<Cast>
  readonly set: SetFields<"servers.cast">
}) => {
  const { definition, tuid } = address
  // The form opens with the message that the operator may want to send again.
  const last = unansweredCasts.requests.use().findLast((cast) => cast.definition === definition && cast.tuid === tuid)
  const [tag, setTag] = useState(last?.tag ?? casts[0]!.tag)
  const [text, setText] = useState(JSON.stringify(last?.payload) ?? "")
  const { payload, problem } = parsePayload(text)
  const unanswered = problem === "" ? unansweredCasts.find({ ...address, tag, payload }) : undefined
  useLayoutEffect(() => {
    if (problem === "") set({ tag, payload })
    else set(undefined)
  }, [tag, text])
  return (
    <div class="fields">
      <label>
        <span>Message</span>
        <select data-first="" value={tag} onChange={(event) => setTag(event.currentTarget.value)}>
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
          onInput={(event) => setText(event.currentTarget.value)}
        />
      </label>
      <p id="payload-problem" class="field-problem">{problem}</p>
      {unanswered && <Unanswered cast={unanswered} />}
    </div>
  )
}
