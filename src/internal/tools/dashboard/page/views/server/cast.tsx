// The dashboard's form with which an operator casts a hand-written message to a server. It offers the casts in the
// definition's manifest. It only checks that the payload is JSON, and `servers.cast` validates the rest.
import { useLayoutEffect, useState } from "preact/hooks"
import type { ServerPage } from "../../../queries/server.ts"
import { MutationButton, type SetFields } from "../../mutationButton.tsx"
import { addressOf, ServerName } from "./shared.tsx"

export const CastButton = ({ data }: { readonly data: ServerPage }) => {
  const tags = data.server.manifest?.messages.filter(({ kind }) => kind === "cast").map(({ tag }) => tag) ?? []
  return tags.length === 0 ? null : (
    <MutationButton
      large
      verb="Cast"
      question="Cast a message"
      body={{ operation: "servers.cast", ...addressOf(data) }}
      form={(set) => <CastForm tags={tags} set={set} />}
    >
      The message will be added to the queue of <ServerName data={data} />.
    </MutationButton>
  )
}

const CastForm = ({ set, tags }: {
  readonly tags: ReadonlyArray<string>
  readonly set: SetFields<"servers.cast">
}) => {
  const [tag, setTag] = useState(tags[0]!)
  const [text, setText] = useState("")
  const [problem, setProblem] = useState("")
  // A cast without a payload needs no input.
  useLayoutEffect(() => set({ tag }), [])
  const onChange = (tag: string, text: string) => {
    setTag(tag)
    setText(text)
    try {
      set({ tag, payload: text.trim() === "" ? undefined : JSON.parse(text) })
      setProblem("")
    } catch (cause) {
      set(undefined)
      setProblem(cause instanceof Error ? cause.message : String(cause))
    }
  }
  return (
    <div class="fields">
      <label>
        <span>Message</span>
        <select data-first="" value={tag} onChange={(event) => onChange(event.currentTarget.value, text)}>
          {tags.map((name) => <option key={name}>{name}</option>)}
        </select>
      </label>
      <label>
        <span>Payload, as JSON</span>
        <textarea
          class="mono"
          rows={6}
          spellcheck={false}
          value={text}
          aria-invalid={problem !== ""}
          aria-describedby="payload-problem"
          onInput={(event) => onChange(tag, event.currentTarget.value)}
        />
      </label>
      <p id="payload-problem" class="field-problem">{problem}</p>
    </div>
  )
}
