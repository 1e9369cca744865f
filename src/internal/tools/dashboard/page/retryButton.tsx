// The button that retries failed or stopped workflow executions. A retry repeats steps that have side effects, so its
// dialog shows a dry run, and cannot be confirmed before that has succeeded.
import type { ComponentChildren } from "preact"
import { useEffect, useState } from "preact/hooks"
import type { MutationBody } from "../api/types.ts"
import { mutate } from "./api.ts"
import { MutationButton, type SetFields } from "./mutationButton.tsx"

/** Time after the last keystroke at which the dry run is repeated, in milliseconds. */
const TYPING_MILLIS = 300

type Retry = "workflows.retry" | "workflows.retryAll"

interface DryRun {
  readonly text: string
  readonly isRefused: boolean
}

const RetryForm = ({ body, set }: { readonly body: MutationBody<Retry>; readonly set: SetFields<Retry> }) => {
  const [from, setFrom] = useState("")
  const [accept, setAccept] = useState("")
  const [force, setForce] = useState(false)
  const [dryRun, setDryRun] = useState<DryRun>()
  const [progress, setProgress] = useState("")
  useEffect(() => {
    // The dry run of many executions takes long, and ends with its request.
    const controller = new AbortController()
    const accepted = accept.split("\n").filter((name) => name !== "")
    const fields = { from: from === "" ? undefined : from, accept: accepted.length === 0 ? undefined : accepted, force }
    const show = (result: DryRun) => {
      if (controller.signal.aborted) return
      setDryRun(result)
      set(result.isRefused ? undefined : fields)
    }
    const run = () =>
      mutate({ ...body, ...fields, dryRun: true } satisfies MutationBody<Retry>, setProgress, controller.signal).then(
        ({ message }) => show({ text: message, isRefused: false }),
        ({ message }: Error) => show({ text: message, isRefused: true })
      )
    const timer = setTimeout(run, from === "" && accept === "" ? 0 : TYPING_MILLIS)
    return () => {
      controller.abort()
      clearTimeout(timer)
    }
  }, [from, accept, force])
  const change = (update: () => void) => {
    set(undefined)
    setDryRun(undefined)
    setProgress("")
    update()
  }
  return (
    <div class="fields">
      <label>
        <span>From the step</span>
        <input
          type="text"
          class="mono"
          data-first=""
          placeholder="The step that has failed"
          spellcheck={false}
          onInput={({ currentTarget: { value } }) => {
            if (value !== from) change(() => setFrom(value))
          }}
        />
      </label>
      <label>
        <span>Accept these steps, which began after the failure and have undone nothing</span>
        <textarea
          class="mono"
          rows={2}
          placeholder="One name on each line"
          spellcheck={false}
          onInput={({ currentTarget: { value } }) => {
            if (value !== accept) change(() => setAccept(value))
          }}
        />
      </label>
      <label class="check">
        <input type="checkbox" onChange={({ currentTarget: { checked } }) => change(() => setForce(checked))} />
        <span>
          Force, even if that repeats a committed transaction, discards a request without an answer, or keeps an
          unfinished or interrupted child
        </span>
      </label>
      <p class={dryRun?.isRefused ? "dry-run problem" : "dry-run"} role="status" aria-label="Dry run" tabIndex={0}>
        {dryRun?.text.replaceAll(/(?<=\.) (?=[A-Z])/g, "\n") ?? `Finding what would be repeated …\n${progress}`}
      </p>
    </div>
  )
}

export const RetryButton = ({ body, children, question, verb }: {
  readonly verb: string
  readonly question: string
  readonly body: MutationBody<Retry>
  readonly children?: ComponentChildren
}) => (
  <MutationButton large verb={verb} question={question} body={body} form={(set) => <RetryForm body={body} set={set} />}>
    {children}{" "}
    The step and everything after it will run again. Earlier steps, signals and the results of children are kept.
  </MutationButton>
)
