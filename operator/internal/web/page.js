// A refresh replaces the content of the page. A reload would end on the browser's error page while the service is down.
const one = selector => document.querySelector(selector)
let triedAt = Date.now(), isLoading = false

// The notice about a change is shown once, since it stops being true if someone undoes the change.
const query = one('main').dataset.next ?? location.search

// A click leaves the focus on a link, but only the focus of the keyboard is visible.
const isInUse = () => one('input:focus, main :focus-visible, details[open]') || !getSelection().isCollapsed ||
  [...document.querySelectorAll('input')].some(input => input.value != input.defaultValue)

function warn(reason) {
  const text = reason && `Last updated at ${one('main').dataset.time}. ${reason}`
  // A screen reader would repeat a text that is set again.
  if (one('#stale').textContent != text) one('#stale').textContent = text
}

async function refresh() {
  const seconds = one('main').dataset.refresh
  if (!seconds || isLoading || document.hidden || Date.now() - triedAt < seconds * 1000) return
  if (isInUse()) return warn("The page won't refresh while you're typing, or while anything is selected or expanded.")
  isLoading = true
  const slow = setTimeout(warn, 5000, "The service hasn't responded yet.")
  try {
    const response = await fetch(location.origin + location.pathname + query, {signal: AbortSignal.timeout(60000)})
    const next = new DOMParser().parseFromString(await response.text(), 'text/html')
    // A proxy may answer with an error or a login page.
    if (!next.querySelector('main[data-time]')) throw new Error()
    // The person may have begun to type in the meantime.
    if (isInUse()) return
    for (const part of ['title', '#database', 'main']) one(part).replaceWith(next.querySelector(part))
    warn('')
    triedAt = Date.now()
  } catch {
    warn("The service can't be reached, or you need to log in again. Still trying to reconnect.")
    triedAt = Date.now()
  } finally {
    clearTimeout(slow)
    isLoading = false
  }
}

setInterval(refresh, 500)
document.addEventListener('visibilitychange', refresh)

// Two taps could reach two instances at the same moment, when neither can know about the other.
document.addEventListener('submit', event => {
  const form = event.target
  if (form.method != 'post') return
  if (event.timeStamp - form.dataset.submittedAt < 5000) return event.preventDefault()
  form.dataset.submittedAt = event.timeStamp
})

// This comes last, because browsers may refuse it if the URL has a password.
if (query != location.search) history.replaceState(null, '', query)
