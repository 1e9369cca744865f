// The part of a dialog that says what a mutation would change, such as a number of jobs. The store can change while the
// dialog is open, so the server also returns options that confine the mutation to those objects, and the dialog sends them.
import { useEffect, useState } from "preact/hooks"
import type { MutationBody, OnlyFieldsOf } from "../api/types.ts"
import { mutate } from "./api.ts"

const Warning = ({ body, set }: { readonly body: MutationBody; readonly set: (fields: {}) => void }) => {
  const [text, setText] = useState("Finding what would change …")
  useEffect(() => {
    // A count can take long, and ends with its dialog.
    const closed = new AbortController()
    const showProgress = (progress: string) => progress !== "" && setText(progress)
    mutate({ ...body, warn: true }, showProgress, closed.signal).then(({ isEmpty, message, pinned = {} }) => {
      setText(message)
      if (!isEmpty) set(pinned)
    }, ({ message }: Error) => setText(message))
    return () => closed.abort()
  }, [])
  return text === "" ? null : (
    <p role="status" aria-label="Warning">
      <strong>{text}</strong>
    </p>
  )
}

/** The properties of a button whose dialog cannot be confirmed before it shows the mutation's warning, or if nothing would change. */
export const withWarning = <const Body extends MutationBody>(body: OnlyFieldsOf<Body["operation"], Body>) => ({
  body,
  form: (set: (fields: {}) => void) => <Warning body={body} set={set} />
})
