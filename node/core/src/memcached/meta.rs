//! memcached's meta commands: `mg`, `ms`, `md`, `ma` and `me`.

use super::options::MetaOptions;
use super::*;

impl<'a> Item<'a> {
    /// Parses a meta command's flags, skipping `first` arguments after the key and `ends_before` arguments at the end.
    /// `shows` lists the flags that this command can return.
    fn options(&self, first: usize, ends_before: usize, shows: &[u8]) -> MemcachedResult<MetaOptions<'a>> {
        let args = self.context.args.iter().skip(3 + first);
        let count = self.context.args.len().saturating_sub(3 + first + ends_before);
        MetaOptions::parse(args.take(count), shows)
    }

    pub(super) fn meta_get(&mut self) -> MemcachedResult {
        let mut options = self.options(0, 0, b"cfhklst")?;
        let expiry = options.ttl.map(|seconds| self.moment(seconds));

        // Space must be reserved before locking, so reserve it only if the request may create an item. Other reads
        // never wait for memory.
        let mut guard = match options.vivify {
            Some(_) => self.reserve_and_lock(0)?,
            None => self.lock(),
        };
        if let Some(expires_at_ms) = expiry.filter(|_| !self.is_there(&mut guard)) {
            self.expire_stale(&mut guard, expires_at_ms)?;
        }

        if options.shown.iter().any(|flag| flag[0] == b'c') {
            self.assign_id(&mut guard)?;
        }

        let turn = self.should_refresh_stale(&mut guard);
        let mut found = match turn {
            Some(_) => self.find_as(&mut guard, Lookup::Old)?,
            None => self.find(&mut guard, !options.is_untouched)?,
        };

        self.count(match (expiry, &found) {
            (None, Some(_)) => MemcachedCounter::GetHits,
            (None, None) => MemcachedCounter::GetMisses,
            (Some(_), Some(_)) => MemcachedCounter::TouchHits,
            (Some(_), None) => MemcachedCounter::TouchMisses,
        });
        self.detail(DetailOp::Get { is_hit: found.is_some() });

        if found.is_none()
            && let Some(seconds) = options.vivify
        {
            let expires_at_ms = self.context.expiry_of_write(self.namespace, self.moment(seconds));
            let meta = ItemMeta { state: AWAITED, ..self.fresh(0, options.new_id) };
            self.put(&mut guard, b"", meta, expires_at_ms, "set")?;
            found = self.find(&mut guard, false)?;
        }
        let Some(mut found) = found else {
            drop(guard);
            if !options.is_quiet {
                self.show_without_entry(&options, "EN");
            }
            return Ok(());
        };

        let is_stale = found.meta.state & STALE != 0 || turn.is_some();
        let left_seconds = found.expires_at_ms.map(|at| at.saturating_sub(self.context.now_ms) / 1000);
        let is_due = options.recache.is_some_and(|bound| left_seconds.is_some_and(|left| left < bound));
        // Do not extend the TTL of an expired value. Only storing a new value renews it.
        if let Some(expires_at_ms) = expiry
            && turn.is_none()
        {
            self.set_expiry(&mut guard, expires_at_ms)?;
            found.expires_at_ms = expires_at_ms;
        }

        let now_ms = self.context.now_ms;
        let is_wanted = is_stale || is_due || found.meta.state & AWAITED != 0;
        let is_own =
            turn.unwrap_or_else(|| is_wanted && guard.acquire_refresh_lease(0, self.key, self.namespace, now_ms));
        let is_others = !is_own && (is_wanted || guard.is_leased(0, self.key, now_ms));
        drop(guard);

        let marks = [(is_others, " Z"), (is_stale, " X"), (is_own, " W")];
        let marks: String = marks.iter().filter(|(set, _)| *set).map(|(_, flag)| *flag).collect();
        // Omit the value if the client already has this version.
        options.shows_value &= options.wanted_id.is_none_or(|wanted| found.is_outdated(wanted));
        self.show(&options, &found, "HD", &marks);
        Ok(())
    }

    /// Writes a meta command's reply for an item, including the flags that the client asked for.
    fn show(&mut self, options: &MetaOptions<'a>, found: &FoundItem<'_>, code: &str, marks: &str) {
        match options.shows_value {
            true => self.write_line(format!("VA {}", found.value.len())),
            false => self.write_line(code),
        }
        for flag in &options.shown {
            match flag[0] {
                // If nothing was stored, the reply reports a CAS ID of 0.
                b'c' if code != "HD" => self.write_line(" c0"),
                b'c' => self.write_line(format!(" c{}", found.meta.id)),
                b'f' => self.write_line(format!(" f{}", found.meta.flags)),
                b'h' => self.write_line(format!(" h{}", u8::from(found.is_used))),
                b'l' => self.write_line(format!(" l{}", found.idle_seconds)),
                b's' => self.write_line(format!(" s{}", found.value.len())),
                b't' => {
                    let now_ms = self.context.now_ms;
                    let left = found.expires_at_ms.map(|at| at.saturating_sub(now_ms).div_ceil(1000).to_string());
                    self.write_line(format!(" t{}", left.unwrap_or_else(|| "-1".into())));
                }
                _ => self.show_of_request(options, flag),
            }
        }
        self.write_line(marks);
        self.write_line("\r\n");
        if options.shows_value {
            self.write_line(&found.value);
            self.write_line("\r\n");
        }
    }

    /// Writes a meta command's reply without an item. The key and the opaque token are still echoed, because clients
    /// use them to match replies to requests.
    fn show_without_entry(&mut self, options: &MetaOptions<'a>, code: &str) {
        self.write_line(code);
        for flag in &options.shown {
            self.show_of_request(options, flag);
        }
        self.write_line("\r\n");
    }

    fn show_of_request(&mut self, options: &MetaOptions<'a>, flag: &[u8]) {
        match flag[0] {
            b'k' => {
                self.write_line(" k");
                self.write_line(options.key_as_sent.unwrap_or(self.key));
                self.write_line(if options.key_as_sent.is_some() { " b" } else { "" });
            }
            b'O' => {
                self.write_line(" ");
                self.write_line(flag);
            }
            _ => {}
        }
    }

    /// Handles `ms`. The arguments are `datalen flags…`, followed by the data.
    pub(super) fn meta_set(&mut self) -> MemcachedResult {
        self.count(MemcachedCounter::SetCommands);
        self.detail(DetailOp::Set);
        let stored = self.meta_set_if();
        // A conditional binary write keeps the old value if it fails, as the classic commands do. The value may be
        // another client's lock.
        let is_conditional = |options: MetaOptions<'_>| options.mode != Some(b'S') || options.wanted_id.is_some();
        let keeps_old = stored.is_err()
            && self.arg(0) == FROM_BINARY.as_bytes()
            && self.options(1, 1, b"").is_ok_and(is_conditional);
        self.or_forget(stored, !keeps_old)
    }

    fn meta_set_if(&mut self) -> MemcachedResult {
        let options = MetaOptions { shows_value: false, ..self.options(1, 1, b"cks")? };
        let data = self.context.arg(self.context.args.len() - 1);
        let mode = options.mode.unwrap_or(b'S').to_ascii_uppercase();
        if !b"SEARP".contains(&mode) {
            return Err(MemcachedError::Client("CLIENT_ERROR invalid mode for ms M token\r\n"));
        }
        let expires_at_ms = options.ttl.and_then(|seconds| self.moment(seconds));

        let mut guard = self.reserve_and_lock(data.len())?;
        // An unconditional set skips the lookup, so that it can overwrite a value of any type.
        let found = match (mode, options.wanted_id) {
            (b'S', None) => None,
            _ => self.find(&mut guard, false)?,
        };

        // Add mode (`E`) requires the item to be missing, so there is no CAS ID to compare.
        let wanted_id = options.wanted_id.filter(|_| mode != b'E');
        let differs = wanted_id.zip(found.as_ref()).is_some_and(|(wanted, found)| found.is_outdated(wanted));
        // With the `I` flag, a write with an older CAS ID is still stored, but marked as stale.
        let is_older =
            wanted_id.zip(found.as_ref()).is_some_and(|(wanted, found)| found.meta.id == 0 || wanted < found.meta.id);
        let is_stale = is_older && options.invalidates && matches!(mode, b'S' | b'R');
        if matches!(mode, b'S' | b'R') && wanted_id.is_some() {
            self.count(match (&found, differs) {
                (None, _) => MemcachedCounter::CasMisses,
                (Some(_), true) => MemcachedCounter::CasBadValues,
                (Some(_), false) => MemcachedCounter::CasHits,
            });
        }

        let code = match (mode, &found) {
            (b'S' | b'R', None) if wanted_id.is_some() => "NF",
            _ if differs && !is_stale => "EX",
            (b'E', Some(_)) | (b'R', None) => "NS",
            (b'A' | b'P', None) if options.vivify.is_none() => "NS",
            _ => "HD",
        };
        let unstored = FoundItem::stored(Cow::Borrowed(data), None, ItemMeta::default());
        if code != "HD" {
            drop(guard);
            self.show(&options, &unstored, code, "");
            return Ok(());
        }

        let (value, flags, expires_at_ms) = match (mode, &found) {
            (b'A' | b'P', Some(found)) => {
                (joined(mode == b'A', &found.value, data)?.into(), found.meta.flags, found.expires_at_ms)
            }
            (b'A' | b'P', None) => {
                let expires_at_ms = options.vivify.and_then(|seconds| self.moment(seconds));
                let expires_at_ms = self.context.expiry_of_write(self.namespace, expires_at_ms);
                (Cow::Borrowed(data), options.flags, expires_at_ms)
            }
            (b'E', _) => {
                let expires_at_ms = self.context.expiry_of_write(self.namespace, expires_at_ms);
                let Some(expires_at_ms) = self.context.expiry_of_claim(&mut guard, self.key, expires_at_ms) else {
                    drop(guard);
                    self.show(&options, &unstored, "NS", "");
                    return Ok(());
                };
                (Cow::Borrowed(data), options.flags, expires_at_ms)
            }
            // A stale write does not extend the item's TTL.
            (_, Some(found)) if is_stale => (Cow::Borrowed(data), options.flags, found.expires_at_ms),
            _ => {
                let expires_at_ms = self.context.expiry_of_write(self.namespace, expires_at_ms);
                (Cow::Borrowed(data), options.flags, self.context.expiry_of_fill(&mut guard, self.key, expires_at_ms))
            }
        };

        let state = if is_stale { STALE } else { 0 };
        let meta = ItemMeta { state, ..self.fresh(flags, options.new_id) };
        // A stale write must not cancel the lease of a client that is still recomputing the value.
        let keeps_lease = is_stale && guard.is_leased(0, self.key, self.context.now_ms);
        self.put(&mut guard, &value, meta, expires_at_ms, "set")?;
        if keeps_lease {
            guard.acquire_refresh_lease(0, self.key, self.namespace, self.context.now_ms);
        }
        drop(guard);

        if !options.is_quiet {
            self.show(&options, &FoundItem::stored(value, expires_at_ms, meta), code, "");
        }
        Ok(())
    }

    pub(super) fn meta_delete(&mut self) -> MemcachedResult {
        let options = self.options(0, 0, b"k")?;
        let mut guard = self.reserve_and_lock(0)?;
        let found = self.find(&mut guard, false)?;
        let code = match &found {
            None => "NF",
            Some(found) if options.wanted_id.is_some_and(|wanted| found.is_outdated(wanted)) => "EX",
            Some(_) => "HD",
        };

        if code == "NF" {
            // Also removes a stale value, which reads could otherwise still return.
            match options.invalidates {
                true => self.context.note_deletion(&mut guard, self.key, false),
                false => _ = self.remove(&mut guard)?,
            }
        }
        if let Some(found) = found.filter(|_| code == "HD") {
            let value = if options.empties { &[][..] } else { &found.value };
            let expires_at_ms = match options.ttl {
                Some(seconds) => self.context.expiry_within(self.namespace, self.moment(seconds)),
                None if options.empties => self.context.expiry_of_write(self.namespace, None),
                None => found.expires_at_ms,
            };

            if options.invalidates {
                let meta = ItemMeta { state: STALE, ..self.fresh(found.meta.flags, options.new_id) };
                self.put(&mut guard, value, meta, expires_at_ms, "set")?;
            } else if options.empties {
                self.put(&mut guard, value, self.fresh(0, None), expires_at_ms, "set")?;
            } else {
                self.remove(&mut guard)?;
            }
        }

        drop(guard);
        self.count(if code == "HD" { MemcachedCounter::DeleteHits } else { MemcachedCounter::DeleteMisses });
        self.detail(DetailOp::Delete);
        if !(options.hides_miss || (options.is_quiet && code == "HD")) {
            self.show_without_entry(&options, code);
        }
        Ok(())
    }

    pub(super) fn meta_add(&mut self) -> MemcachedResult {
        let options = self.options(0, 0, b"ckt")?;
        let is_less = match options.mode.unwrap_or(b'I') {
            b'I' | b'i' | b'+' => false,
            b'D' | b'd' | b'-' => true,
            _ => return Err(MemcachedError::Client("CLIENT_ERROR invalid mode for ma M token\r\n")),
        };

        let mut guard = self.reserve_and_lock(20)?;
        let found = self.find(&mut guard, false)?;
        self.count(counted_sum(is_less, found.is_some()));

        let (value, flags, expires_at_ms) = match (found, options.vivify) {
            (None, None) => {
                drop(guard);
                self.show_without_entry(&options, "NF");
                return Ok(());
            }
            (None, Some(seconds)) => {
                let expires_at_ms =
                    self.context.expiry_of_write(self.namespace, self.moment(options.ttl.unwrap_or(seconds)));
                (options.initial.to_string(), options.flags, expires_at_ms)
            }
            // memcached treats `C0` as no condition for this command.
            (Some(found), _) if options.wanted_id.is_some_and(|wanted| wanted != 0 && found.is_outdated(wanted)) => {
                drop(guard);
                self.show_without_entry(&options, "EX");
                return Ok(());
            }
            (Some(found), _) => {
                let expires_at_ms = match options.ttl {
                    Some(seconds) => self.context.expiry_within(self.namespace, self.moment(seconds)),
                    None => found.expires_at_ms,
                };
                (sum(&found.value, options.delta, is_less)?, found.meta.flags, expires_at_ms)
            }
        };

        let meta = self.fresh(flags, options.new_id);
        self.put(&mut guard, value.as_bytes(), meta, expires_at_ms, "incrby")?;
        drop(guard);

        if !options.is_quiet {
            self.show(&options, &FoundItem::stored(value.into_bytes().into(), expires_at_ms, meta), "HD", "");
        }
        Ok(())
    }

    pub(super) fn meta_debug(&mut self) -> MemcachedResult {
        self.count(MemcachedCounter::MetaCommands);
        let mut guard = self.lock();
        self.assign_id(&mut guard)?;
        let found = self.find(&mut guard, false)?;
        drop(guard);
        let Some(found) = found else {
            self.write_line("EN\r\n");
            return Ok(());
        };
        let now_ms = self.context.now_ms;
        let left = found.expires_at_ms.map_or("-1".into(), |at| (at.saturating_sub(now_ms) / 1000).to_string());
        let key_as_sent = self.context.args.iter().skip(3).find_map(|arg| arg.strip_prefix(b"K"));
        self.write_line("ME ");
        self.write_line(key_as_sent.unwrap_or(self.key));
        self.write_line(format!(
            " exp={left} la={} cas={} fetch={} cls=1 size={}\r\n",
            found.idle_seconds,
            found.meta.id,
            if found.is_used { "yes" } else { "no" },
            found.bytes
        ));
        Ok(())
    }
}
