// The details of the report of a mutation, such as which jobs were skipped. The operator may have to act
// on them, and a toast disappears. So they stay at the top of the page until they are dismissed or replaced.
import { AdminText, type Words } from "./adminText.tsx"
import { Button } from "./components.tsx"
import { createSignal } from "./signal.ts"

const notice = createSignal<{ readonly title: string; readonly text: Words } | undefined>(undefined)

export const keepDetails = (title: string, details: Words): void => {
  if (details.length > 0) notice.set({ title, text: details })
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
