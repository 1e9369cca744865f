// What the report of a mutation says after its first sentence, such as which jobs were skipped. The operator may have to act
// on it, and a toast disappears. So it stays at the top of the page until it is closed, or until another one replaces it.
import { AdminText } from "./adminText.tsx"
import { Button } from "./components.tsx"
import { createSignal } from "./signal.ts"

const notice = createSignal<{ readonly title: string; readonly text: string } | undefined>(undefined)

/** A full stop inside a quoted name ends no sentence. */
const FIRST_SENTENCE = /^(?:"(?:[^"\\]|\\.)*"|[^"])*?\.(?= )/

/** Shows all but the first sentence of a report under a title, and returns that first sentence. */
export const keepDetails = (title: string, report: string): string => {
  const first = FIRST_SENTENCE.exec(report)?.[0] ?? report
  if (first !== report) notice.set({ title, text: report.slice(first.length + 1) })
  return first
}

export const Notice = () => {
  const shown = notice.use()
  return shown === undefined ? null : (
    <div class="hint notice" role="note">
      <strong>{shown.title.replace(/\?$/, "")}</strong>
      <span>
        <AdminText text={shown.text} />
      </span>
      <Button small onPress={() => notice.set(undefined)}>Dismiss</Button>
    </div>
  )
}
